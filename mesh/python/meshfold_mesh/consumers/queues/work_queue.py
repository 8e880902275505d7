"""`WorkQueue`: a queue as a node that has declared it sees it."""

from __future__ import annotations

import secrets
import threading
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final, Generic, Literal, Self, TypeVar

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.registry import Action
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import State
from meshfold_mesh.consumers.consumer import Consumer, TaskStatus
from meshfold_mesh.consumers.queues.consumer import QueueConsumer
from meshfold_mesh.consumers.queues.host_client import HostClient
from meshfold_mesh.consumers.queues.settings import QueueSettings
from meshfold_mesh.consumers.task_consumer import TaskConsumer
from meshfold_mesh.member.consumer_names import require_consumer_grant
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.queues import JOBS_MAX, MemberQuery, QueueSnapshot

__all__ = ("WorkQueue",)

T = TypeVar("T")

#: Consumers of one queue on one node. Each has two open queries, and a host works on 64 of one node.
CONSUMERS_MAX: Final = 16


class WorkQueue(Consumer, Generic[T]):
    """A queue of jobs across nodes.

    Made by `Node.queue`. With `host=False` it has no tasks and no counters: see `snapshot`.
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        scope: Scope,
        host: HostClient,
        settings: QueueSettings,
        consumer: TaskConsumer | None,
    ) -> None:
        self._me = me
        self._trust = trust
        self._scope = scope
        self._host = host
        self._settings = settings
        self._lock = threading.Lock()
        self._consumers: list[QueueConsumer[T]] = []
        self.name = settings.name
        #: this node's part in running the queue; None with `host=False`
        self._hosted = consumer
        #: whether `close` was called
        self.closed = False

    @property
    def state(self) -> State:
        """See `Consumer.state`."""
        if self.closed:
            return "closed"
        return "ready" if self._hosted is None else self._hosted.state

    @property
    def counters(self) -> dict[str, Any]:
        """Those of `QueueSnapshot`."""
        return Counter() if self._hosted is None else self._hosted.counters

    @property
    def running(self) -> tuple[str, ...]:
        """See `Consumer.running`."""
        return () if self._hosted is None else self._hosted.running

    def tasks(self) -> list[TaskStatus]:
        """See `Consumer.tasks`."""
        return [] if self._hosted is None else self._hosted.tasks()

    def ready(self, timeout: Duration = 15.0) -> Reply[Self]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """See `Consumer.ready`."""
        return Reply(self._wait_ready(to_seconds(timeout, "timeout")), self._scope.loop)

    async def _wait_ready(self, timeout_s: float) -> Self:
        if self.closed:
            raise WiringError(f"{self.name} was closed", fix="declare it again", item=self.name)
        await (self._host.snapshot(timeout_s) if self._hosted is None else self._hosted.ready(timeout_s))
        return self

    def consumer(
        self,
        group: str | None = None,
        *,
        name: str = "consumer",
        prefetch: int = 0,
        job_timeout: Duration | None = None,
    ) -> QueueConsumer[T]:
        """Join a consumer group.

        :param group: None: a group of its own in the mode `mpmc_replicated`,
            else the first of the queue's groups
        :param name: the start of the member's name in listings
        :param prefetch: how many jobs are leased in advance, up to 1024. This makes short jobs much faster.
            They use up no attempt while they wait, and go back to the queue if none is taken during the
            `job_lease` of the queue
        :param job_timeout: the time after which a running job counts as failed, so that another
            worker gets it. It is noticed within two seconds, and does not interrupt your code. None:
            a job may take any time
        :raises GrantDenied: without PAYLOAD_OPEN on the jobs,
            or without WRITE_REQUEST or OWN on the routes of the queue
        :raises WiringError: for a prefetch or a timeout out of range, more than 16 consumers on this node, or
            if the queue is closed
        """
        job_timeout = None if job_timeout is None else to_seconds(job_timeout, "job_timeout")
        settings = self._settings
        require_consumer_grant(
            self._trust.book, self._me.identity, self.name, Action.WRITE_REQUEST, Action.OWN
        )
        self._trust.require(Action.PAYLOAD_OPEN, settings.jobs)
        if not 0 <= prefetch <= JOBS_MAX:
            raise WiringError(f"prefetch cannot be {prefetch}", fix=f"use 0 to {JOBS_MAX}", item="prefetch")
        if job_timeout is not None and not job_timeout > 0:
            raise WiringError(
                f"job_timeout cannot be {job_timeout}", fix="use more than 0", item="job_timeout"
            )
        member = f"{name[:64]}-{secrets.token_hex(6)}"
        who = MemberQuery(self.name, group or (member if settings.replicated else settings.groups[0]), member)
        with self._lock:
            if self.closed:
                raise WiringError(f"{self.name} was closed", fix="declare it again", item=self.name)
            self._consumers = [consumer for consumer in self._consumers if not consumer.closed]
            if len(self._consumers) >= CONSUMERS_MAX:
                raise WiringError(
                    f"this node has {CONSUMERS_MAX} consumers of {self.name} already",
                    fix="let several threads or tasks share a consumer",
                    item=self.name,
                )
            self._consumers.append(
                QueueConsumer(self._host, settings, who, prefetch, job_timeout, self._scope)
            )
            return self._consumers[-1]

    def snapshot(self, timeout: Duration = 10.0) -> Reply[QueueSnapshot]:
        """Return the present state of the queue.

        The reasons of dead letters need PAYLOAD_OPEN on the jobs, without caveats.

        :param timeout: how long to wait
        :raises TransportTimeout: if no node runs the queue
        :raises GrantDenied: without META_READ on the jobs
        """
        timeout = to_seconds(timeout, "timeout")
        return Reply(self._host.snapshot(timeout), self._scope.loop)

    def redrive(self, jobs: Iterable[str] | None = None, *, timeout: Duration = 10.0) -> Reply[int]:
        """Deliver dead letters again, with the same ids, to the groups in which they failed.

        Return their number.

        They go to the end of the queue, and their attempts begin at 1.
        Those that cannot be converted to the present schema stay.

        :param jobs: the ids of up to 1,000 jobs; None for all
        :param timeout: how long to wait
        :raises TransportTimeout: if no node runs the queue, or it holds more jobs than its capacity,
            as after a redrive
        :raises GrantDenied: without OWN or KEY_ADMIN on the routes of the queue
        """
        return Reply(self._change_letters("redrive", jobs, to_seconds(timeout, "timeout")), self._scope.loop)

    def discard(self, jobs: Iterable[str] | None = None, *, timeout: Duration = 10.0) -> Reply[int]:
        """Remove dead letters for good. Return their number. Takes and raises what `redrive` does."""
        return Reply(self._change_letters("discard", jobs, to_seconds(timeout, "timeout")), self._scope.loop)

    async def _change_letters(
        self, action: Literal["redrive", "discard"], jobs: Iterable[str] | None, timeout_s: float
    ) -> int:
        return (await self._host.change_letters(action, jobs, timeout_s)).letters

    def cancel(self, jobs: Iterable[str], *, timeout: Duration = 10.0) -> Reply[int]:
        """Remove jobs for all groups, whether they wait, run or are dead letters. Return how many were found.

        A running job is not interrupted: its `lost` becomes True, and its outcome is dropped. The queue
        remembers the newest 10,000 ids that it did not find, and removes those jobs when it reads them
        from the route.

        :param jobs: the ids of the jobs, which are those of their events
        :param timeout: how long to wait
        :raises TransportTimeout: if no node runs the queue
        :raises GrantDenied: without OWN or KEY_ADMIN on the routes of the queue
        """
        timeout = to_seconds(timeout, "timeout")
        return Reply(self._host.cancel(jobs, timeout), self._scope.loop)

    def purge(self, *, timeout: Duration = 10.0) -> Reply[int]:
        """Remove all jobs as `cancel` does, with the dead letters and those that wait in the route.

        Return their number.

        Jobs that are published during the call may be removed too.
        Other readers of the route keep their events.

        :param timeout: the time without progress
        :raises TransportTimeout: if no node runs the queue, or it cannot read its route.
            Some jobs may be removed
        :raises GrantDenied: without OWN or KEY_ADMIN on the routes of the queue
        """
        timeout = to_seconds(timeout, "timeout")
        return Reply(self._host.purge(timeout), self._scope.loop)

    def close(self) -> Reply[None]:
        """Close this node's consumers, and let another node run the queue. Its jobs stay. Idempotent."""
        return Reply(self._close(), self._scope.loop)

    async def _close(self) -> None:
        with self._lock:
            self.closed = True
        await all_of([consumer.close() for consumer in self._consumers])
        if self._hosted is not None:
            await self._hosted.close()
