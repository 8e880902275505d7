"""`Consumer`: the handle that `on`, `pipe`, `pipeline`, `sink` and `queue` return."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, Self

from meshfold_core.durations import Duration
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import State

__all__ = ("Consumer", "TaskStatus")


@dataclass(frozen=True, slots=True)
class TaskStatus:
    """Where a task of a consumer runs, and what it has done.

    :param name: the number of a partition, or `main` if the consumer has none
    :param node: the node that runs it; None during a takeover
    :param token: the number of that node's fencing token; 0 without failover
    :param counters: as `Consumer.counters`, for this task
    """

    name: str
    node: str | None
    token: int
    counters: dict[str, int]


class Consumer(ABC):
    """Named code on durable routes: a handler, a pipeline, a sink or a queue.

    It owns one offset, one retry policy, its dead letters and perhaps a state. A checkpoint saves them
    together with its outputs: on the disk of its node, or with `failover=True` at the broker.
    `meshfold consumer` lists and controls consumers.
    """

    #: its name in commands
    name: str

    @property
    @abstractmethod
    def state(self) -> State:
        """`starting`, `ready`, `failed` or `closed`. After a failure, `ready` raises the error."""

    @property
    @abstractmethod
    def counters(self) -> dict[str, Any]:
        """What it has done, as of its last checkpoint. They survive restarts and takeovers.

        A pipeline has the events that it has `read` and `published`. If there are any, it also has: attempts
        that `failed`; events that were `missed` in the store, `recovered` later, `refused` as invalid, `late`
        for their window, or `skipped` by an operator; dead letters that were `redriven` or `discarded`;
        `lost_commits`; and `states_dropped` by `reset_state`.
        """

    @property
    @abstractmethod
    def running(self) -> tuple[str, ...]:
        """The names of the tasks that this node runs now. Empty while it stands by."""

    @abstractmethod
    def tasks(self) -> list[TaskStatus]:
        """Return all its tasks, on whichever node, as of the last seconds."""

    @abstractmethod
    def ready(self, timeout: Duration = 15.0) -> Reply[Self]:
        """Wait until it runs, on this node or with failover on any node.

        After `failover` was added or removed, it also returns while another node has the checkpoint, so that
        a rolling deploy continues.

        :param timeout: how long to wait
        :raises TransportTimeout: if it does not run in time
        :raises WiringError: if it was closed
        :raises Exception: the error that made it fail on this node
        """

    @abstractmethod
    def close(self) -> Reply[None]:
        """Stop it on this node, after a last checkpoint.

        With failover, another node takes over immediately. Idempotent.
        """
