"""`Consumer`: the handle that `on`, `pipe`, `pipeline`, `sink` and `queue` return."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, Self

from meshfold_core.durations import Duration
from meshfold_core.errors import WiringError
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import State

__all__ = ("Consumer", "TaskStatus", "name_in_use")


def name_in_use(name: str, kind: str) -> WiringError:
    """Return the error for a second consumer with a name."""
    several = '; for one function on several routes, name="NAME/{route}" names each after its route'
    fix = (
        "to replace it, as when a notebook cell runs again, first await close() of what its declaration has"
        " returned, or close the node and open it again; to run both, pass another name="
    )
    return WiringError(
        f"this node already has a consumer named {name}",
        fix=fix + (several if kind == "handler" else ""),
        item=name,
    )


@dataclass(frozen=True, slots=True)
class TaskStatus:
    """The status of one task of a consumer: where it runs, and its counters.

    :param name: the partition number, or `main` if the consumer is not partitioned
    :param node: the node that runs the task, or None during a takeover
    :param token: the number of that node's fencing token, or 0 without failover
    :param counters: the same as `Consumer.counters`, for this task only
    """

    name: str
    node: str | None
    token: int
    counters: dict[str, int]


class Consumer(ABC):
    """A handle for a named handler, pipeline, sink or queue that processes durable routes.

    A consumer has an offset, a retry policy, dead letters and optionally state. A checkpoint saves them
    atomically with its outputs, on the node's disk or, with `failover=True`, at the broker. Use
    `meshfold consumer` to list and control consumers.
    """

    #: The name by which commands refer to the consumer.
    name: str

    @property
    @abstractmethod
    def state(self) -> State:
        """`starting`, `ready`, `failed` or `closed`. After a failure, `ready` raises the error."""

    @property
    @abstractmethod
    def counters(self) -> dict[str, Any]:
        """The counters as of the last checkpoint. They survive restarts and takeovers.

        A pipeline counts the events that it has `read` and `published`. The following counters appear once
        they are not zero: attempts that `failed`; events that were `missed` in the store, `recovered` later,
        `refused` by their route, `invalid` beyond their producer's share of dead letters, `late` for their
        window, `reordered` by a refill of the store, or `skipped` by an operator; dead
        letters that were `redriven` or `discarded`; `skipped_corrections`; `lost_commits`; and
        `states_dropped` by a new version.
        """

    @property
    @abstractmethod
    def running(self) -> tuple[str, ...]:
        """The names of the tasks that this node currently runs. It is empty while the node is a standby."""

    @abstractmethod
    def tasks(self) -> list[TaskStatus]:
        """Return the status of all tasks, on any node. It can be a few seconds old."""

    @abstractmethod
    def ready(self, timeout: Duration = 15.0) -> Reply[Self]:
        """Wait until the consumer runs on this node or, with failover, on any node.

        After `failover` has been added or removed, the call also completes while another node still holds the
        checkpoint, so that a rolling deployment can continue.

        :param timeout: how long to wait
        :raises TransportTimeout: if the consumer does not run in time
        :raises WiringError: if the consumer was closed
        :raises Exception: the error that caused the consumer to fail on this node
        """

    @abstractmethod
    def close(self) -> Reply[None]:
        """Take a final checkpoint, and stop the consumer on this node.

        With failover, another node takes over immediately. A pipeline waits up to two seconds for the
        checkpoint and its outputs to be stored, and leaves the rest to its next run. Idempotent.
        """
