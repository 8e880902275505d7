"""`WorkQueue`: the handle for a queue on a node that has declared it."""

import secrets
import threading
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final, Literal, Self

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.registry import Action
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import State
from meshfold_mesh.consumers.consumer import Consumer, TaskStatus
from meshfold_mesh.consumers.queues.consumer import QueueConsumer
from meshfold_mesh.consumers.queues.delay import checked_seconds
from meshfold_mesh.consumers.queues.fetching import FetchedJob, Fetcher
from meshfold_mesh.consumers.queues.host_client import HostClient
from meshfold_mesh.consumers.queues.settings import QueueSettings
from meshfold_mesh.consumers.task_consumer import TaskConsumer
from meshfold_mesh.member.consumer_names import require_consumer_grant
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.queues import JOBS_MAX, REASON_CHARS_MAX, MemberQuery, Outcome, QueueSnapshot

__all__ = ("WorkQueue",)


#: Maximum number of consumers per queue and node. Each has two open requests, and a host serves 64 per node
#: at a time.
CONSUMERS_MAX: Final = 16


class WorkQueue[T](Consumer):
    """A job queue whose workers can run on any node. `Node.queue` returns one.

    With `host=False`, it has no tasks and no counters. Use `snapshot` instead.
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
        self._fetcher = Fetcher(host, settings)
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
        """The same counters as in `QueueSnapshot`."""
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
        prefetch: int | None = None,
        job_timeout: Duration | None = None,
    ) -> QueueConsumer[T]:
        """Join a consumer group, and return the new consumer.

        :param group: the group to join. Defaults to a separate group in the mode `mpmc_replicated`, and
            otherwise to the queue's first group
        :param name: the prefix of the member's name in listings
        :param prefetch: how many jobs to lease in advance, up to 1024. They use no attempt while they wait,
            and return to the queue if none is taken within its `job_lease`. By default, up to 64 are leased
            in advance while jobs are short, and they return after 0.1 s or a failure
        :param job_timeout: the time after which a running job counts as failed and is redelivered to another
            worker. The timeout is detected within two seconds, and does not interrupt your code. By default
            there is no limit
        :raises GrantDenied: without PAYLOAD_OPEN on the jobs, or without WRITE_REQUEST or OWN on the routes
            of the queue
        :raises WiringError: if `prefetch` or `job_timeout` is out of range, this node would have more than 16
            consumers, or the queue is closed
        """
        job_timeout = None if job_timeout is None else to_seconds(job_timeout, "job_timeout")
        settings = self._settings
        require_consumer_grant(
            self._trust.book, self._me.identity, self.name, Action.WRITE_REQUEST, Action.OWN
        )
        self._trust.require(Action.PAYLOAD_OPEN, settings.jobs)
        if prefetch is not None and not 0 <= prefetch <= JOBS_MAX:
            raise WiringError(f"prefetch cannot be {prefetch}", fix=f"use 0 to {JOBS_MAX}", item="prefetch")
        if job_timeout is not None and not job_timeout > 0:
            raise WiringError(
                f"job_timeout cannot be {job_timeout}", fix="use a value greater than 0", item="job_timeout"
            )
        member = f"{name[:64]}-{secrets.token_hex(6)}"
        who = MemberQuery(self.name, group or (member if settings.replicated else settings.groups[0]), member)
        with self._lock:
            if self.closed:
                raise WiringError(f"{self.name} was closed", fix="declare it again", item=self.name)
            self._consumers = [consumer for consumer in self._consumers if not consumer.closed]
            if len(self._consumers) >= CONSUMERS_MAX:
                raise WiringError(
                    f"this node already has {CONSUMERS_MAX} consumers of {self.name}",
                    fix="let several threads or tasks share a consumer",
                    item=self.name,
                )
            self._consumers.append(
                QueueConsumer(
                    host=self._host,
                    settings=settings,
                    who=who,
                    prefetch=prefetch,
                    job_timeout_s=job_timeout,
                    scope=self._scope,
                    shutdown=self._me.shutdown,
                )
            )
            return self._consumers[-1]

    def fetch(
        self, limit: int = 100, *, group: str | None = None, wait: Duration = 0, lease: Duration = "30s"
    ) -> Reply[list[FetchedJob[T]]]:
        """Lease a batch of jobs for a fixed time, and return them in the order of the queue.

        Unlike the jobs of `consumer`, they do not depend on this node. Any node of the queue can `ack` or
        `nack` them by their receipts, so this method suits stateless servers behind a load balancer.

        :param limit: the maximum number of jobs, up to 1,024. A batch also ends at about 256 KiB
        :param group: the consumer group. Defaults to the queue's first group
        :param wait: how long to wait for the first job, in steps of half a second
        :param lease: the time after which an unacknowledged job has failed its attempt, from 1 s to 12 h. A
            failover of the queue restarts this time
        :raises WiringError: if an argument is invalid, the group has 1,024 unfinished batches, the delivery
            mode is not `mpmc_unique`, or the queue runs with another route
        :raises GrantDenied: in the same cases as `consumer`
        :raises SchemaMismatch: if this node cannot read the jobs
        :raises TransportTimeout: if no node runs the queue for 20 s
        """
        fetching = self._fetcher.fetch(group, limit, to_seconds(wait, "wait"), to_seconds(lease, "lease"))
        return Reply(fetching, self._scope.loop)

    def ack(self, receipts: Iterable[str]) -> Reply[list[str]]:
        """Acknowledge fetched jobs, and wait for the commit. It is safe to retry.

        Return the receipts that had no effect, because their jobs were already settled or had expired leases.

        :raises WiringError: if a receipt is malformed. Nothing is acknowledged
        :raises GrantDenied, TransportTimeout: in the same cases as `fetch`
        """
        return Reply(self._fetcher.settle(list(receipts), Outcome(0, "ack")), self._scope.loop)

    def nack(
        self,
        receipts: Iterable[str],
        *,
        retryable: bool = True,
        reason: str = "",
        delay: Duration | None = None,
    ) -> Reply[list[str]]:
        """Fail the attempts of fetched jobs. See `Job.nack` for the options, and `ack` for the result."""
        delay_s = None if delay is None else checked_seconds(delay)
        outcome = Outcome(
            0, "retry" if retryable else "dead_letter", None, reason[:REASON_CHARS_MAX], delay_s
        )
        return Reply(self._fetcher.settle(list(receipts), outcome), self._scope.loop)

    def snapshot(self, timeout: Duration = 10.0) -> Reply[QueueSnapshot]:
        """Return the current state of the queue.

        Seeing the reasons of dead letters requires PAYLOAD_OPEN on the jobs, without caveats.

        :param timeout: how long to wait
        :raises TransportTimeout: if no node runs the queue
        :raises GrantDenied: without META_READ on the jobs
        """
        timeout = to_seconds(timeout, "timeout")
        return Reply(self._host.snapshot(timeout), self._scope.loop)

    def redrive(self, jobs: Iterable[str] | None = None, *, timeout: Duration = 10.0) -> Reply[int]:
        """Redeliver dead letters to the groups in which they failed, and return their number.

        The jobs keep their ids, go to the end of the queue, and restart at attempt 1. Jobs that cannot be
        converted to the current schema remain dead letters.

        :param jobs: the ids of up to 1,000 jobs, or None for all
        :param timeout: how long to wait
        :raises TransportTimeout: if no node runs the queue, or it holds more jobs than its capacity, as it
            can after a redrive
        :raises GrantDenied: without OWN or KEY_ADMIN on the routes of the queue
        """
        return Reply(self._change_letters("redrive", jobs, to_seconds(timeout, "timeout")), self._scope.loop)

    def discard(self, jobs: Iterable[str] | None = None, *, timeout: Duration = 10.0) -> Reply[int]:
        """Delete dead letters permanently, and return their number.

        See `redrive` for parameters and errors.
        """
        return Reply(self._change_letters("discard", jobs, to_seconds(timeout, "timeout")), self._scope.loop)

    async def _change_letters(
        self, action: Literal["redrive", "discard"], jobs: Iterable[str] | None, timeout_s: float
    ) -> int:
        return (await self._host.change_letters(action, jobs, timeout_s)).letters

    def cancel(self, jobs: Iterable[str], *, timeout: Duration = 10.0) -> Reply[int]:
        """Remove jobs for all groups, whether waiting, running or dead letters, and return how many were
        found.

        A running job is not interrupted: its `lost` becomes True, and its outcome is dropped. The queue keeps
        the newest 10,000 ids that it did not find, and removes those jobs when it reads them from the route.

        :param jobs: the ids of the jobs, which are those of their events
        :param timeout: how long to wait
        :raises TransportTimeout: if no node runs the queue
        :raises GrantDenied: without OWN or KEY_ADMIN on the routes of the queue
        """
        timeout = to_seconds(timeout, "timeout")
        return Reply(self._host.cancel(jobs, timeout), self._scope.loop)

    def purge(self, *, timeout: Duration = 10.0) -> Reply[int]:
        """Remove all jobs as `cancel` does, and return their number.

        This includes the dead letters and the jobs that are still waiting in the route. Jobs that are
        published during the call may also be removed. Other readers of the route are not affected.

        :param timeout: how long the purge may make no progress
        :raises TransportTimeout: if no node runs the queue, or it cannot read its route. Some jobs may have
            been removed
        :raises GrantDenied: without OWN or KEY_ADMIN on the routes of the queue
        """
        timeout = to_seconds(timeout, "timeout")
        return Reply(self._host.purge(timeout), self._scope.loop)

    def close(self) -> Reply[None]:
        """Close this node's consumers, and let another node run the queue. The jobs are kept. Idempotent."""
        return Reply(self._close(), self._scope.loop)

    async def _close(self) -> None:
        with self._lock:
            self.closed = True
        await all_of([consumer.close() for consumer in self._consumers])
        if self._hosted is not None:
            await self._hosted.close()
