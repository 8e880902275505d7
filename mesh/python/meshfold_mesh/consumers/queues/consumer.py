"""`QueueConsumer`: leases jobs from the host of a queue, for threads and for asyncio."""

import asyncio
import contextlib
import threading
from collections.abc import Generator, Iterator
from types import TracebackType
from typing import Final, Literal, Self

from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.concurrency.iteration import Wake
from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.concurrency.tasks import first_of
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import MeshfoldError, TransportClosed, WiringError
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.shutdown import Caller, Shutdown, current_caller
from meshfold_mesh.consumers.queues.host_client import HostClient
from meshfold_mesh.consumers.queues.job import Job
from meshfold_mesh.consumers.queues.leases import Leases
from meshfold_mesh.consumers.queues.prefetch import HOLD_S, AdaptivePrefetch, Prefetch
from meshfold_mesh.consumers.queues.settings import QueueSettings
from meshfold_mesh.consumers.queues.settlements import Settlements
from meshfold_mesh.protocol.queues import (
    JOBS_MAX,
    QUEUE_LEASE,
    QUEUE_LEAVE,
    LeaseQuery,
    LeaveQuery,
    MemberQuery,
    Outcome,
)

__all__ = ("QueueConsumer",)


#: Seconds between the heartbeats of a consumer that is not requesting a job.
ALIVE_S: Final = 1.0
#: Seconds that closing waits for the queue.
CLOSE_S: Final = 5.0


class QueueConsumer[T]:
    """A member of a queue's consumer group. `WorkQueue.consumer` returns one.

    Iterate over it with `for` or `async for` to receive jobs until it is closed, and close it with `with` or
    `async with`. Several threads and tasks can share it.

    When its node begins to stop, the consumer receives no more jobs, and iteration ends. The node waits for
    the jobs in progress, up to the setting `shutdown_timeout`.

    The consumer waits while no node runs the queue. It also waits while that node's schemas are incompatible
    with this node's, and `meshfold status` then reports a problem.
    """

    def __init__(
        self,
        *,
        host: HostClient,
        settings: QueueSettings,
        who: MemberQuery,
        prefetch: int | None,
        job_timeout_s: float | None,
        scope: Scope,
        shutdown: Shutdown,
    ) -> None:
        self._host = host
        self._settings = settings
        self._who = who
        self._prefetch = AdaptivePrefetch() if prefetch is None else Prefetch(prefetch)
        #: runs while the waiting jobs are speculative
        self._hold_timer: asyncio.TimerHandle | None = None
        self._shutdown = shutdown
        self._closed_by: Caller | None = None
        self._loop = scope.loop
        self.group = who.group
        self.member = who.member
        #: whether `close` was called
        self.closed = False
        self._settlements = Settlements(host, who, settings.results_schema, scope.loop, self._on_outcome)
        self._changed = threading.Condition()
        self._arrived = Wake()
        self._demand = asyncio.Event()
        self._leases = Leases[T](settings, self._settlements, job_timeout_s, self._notify)
        #: calls that wait for a job
        self._waiting = 0
        self._error: BaseException | None = None
        #: until when closing waits for the queue, by the clock of the event loop
        self._close_by_s = 0.0
        self._scope = scope.child(f"consumer {who.member} of {who.queue}", on_failure=self._on_failure)
        self._scope.defer(self._leave)
        self._scope.child("jobs").spawn_threadsafe("leasing and settling", self._run)
        self._scope.defer(shutdown.track(self._running))
        self._scope.defer(self._flush)

    @property
    def counters(self) -> dict[str, int]:
        """The number of outcomes that were `committed`, and of those that arrived after their lease had
        `expired`.
        """
        return {
            "committed": self._settlements.committed,
            "expired": self._settlements.expired,
        }

    def receive(self, timeout: Duration | None = None) -> Job[T] | None:
        """Lease the next job, and block until one is available. Return None if `timeout` elapses first.

        :raises WiringError: if the consumer is closed, the queue does not admit it, or the method is called
            in the node's event loop
        :raises GrantDenied: if this node no longer has permission to consume the jobs
        :raises SchemaMismatch: if this node has declared a route for results, but the host has not
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        if (job := self._take()) is not None:
            return job
        reject_in_loop("receive()", "use areceive, or `async for`", self._loop)
        with self._changed, self._wanting():
            return self._changed.wait_for(self._take, timeout)

    async def areceive(self) -> Job[T]:
        """Lease the next job, and wait for one without blocking the event loop.

        It raises the errors of `receive`.
        """
        if (job := self._take()) is not None:
            return job
        with self._wanting():
            return await self._arrived.until(self._take)

    def close(self) -> Reply[None]:
        """Send the pending outcomes, return the remaining jobs to the queue, and leave the group.

        It waits up to five seconds for the queue. Idempotent.
        """
        self._closed_by = current_caller()
        return Reply(self._scope.close(), self._loop)

    def _running(self) -> list[str]:
        with self._changed:
            jobs = self._leases.in_progress(self._shutdown.owner, self._closed_by)
        return [f"the job {job} of the queue {self._who.queue}" for job in jobs]

    def _take_or_end(self) -> Job[T] | Literal["end"] | None:
        with self._changed:
            return "end" if self.closed or self._shutdown.has_begun else self._take()

    def _take(self) -> Job[T] | None:
        with self._changed:
            if self._error is not None:
                raise self._error
            if self._shutdown.has_begun:
                return None
            prefetch = self._prefetch
            prefetch.record_request()
            if prefetch.must_return:
                self._release_waiting()
            before = self._leases.waiting
            if (job := self._leases.take()) is not None:
                prefetch.record_taken()
            if before > prefetch.low >= self._leases.waiting:
                self._loop.call_soon_threadsafe(self._demand.set)
            return job

    def _on_outcome(self, outcome: Outcome) -> None:
        if self._prefetch.record_outcome(outcome) and not self._leases.waiting:
            self._loop.call_soon_threadsafe(self._demand.set)

    def _release_waiting(self) -> None:
        if self._hold_timer is not None:
            self._leases.release_waiting()
        self._prefetch.must_return = False

    def _limit_hold(self, *, is_speculative: bool) -> None:
        if self._hold_timer is not None:
            self._hold_timer.cancel()
        self._hold_timer = self._scope.call_later(HOLD_S, self._end_hold) if is_speculative else None

    def _end_hold(self) -> None:
        """Return the jobs that wait behind a long one."""
        with self._changed:
            if self._waiting and self._leases.waiting:
                return self._limit_hold(is_speculative=True)
            if self._error is None:
                self._release_waiting()
            self._hold_timer = None

    @contextlib.contextmanager
    def _wanting(self) -> Generator[None]:
        with self._changed:
            self._waiting += 1
        try:
            self._loop.call_soon_threadsafe(self._demand.set)
            yield
        finally:
            with self._changed:
                self._waiting -= 1

    def _wanted(self) -> int:
        with self._changed:
            spare = self._leases.waiting - self._waiting
        return 0 if self.closed or self._shutdown.has_begun else min(JOBS_MAX, self._prefetch.wanted(spare))

    async def _run(self) -> None:
        try:
            await first_of(self._lease_all(), self._settlements.run(), self._wake_at_shutdown())
        except MeshfoldError as error:
            self._settlements.end(error)
            self._notify(error=error)

    async def _wake_at_shutdown(self) -> None:
        await self._shutdown.wait_until_begun()
        self._notify()
        await asyncio.Event().wait()

    def _on_failure(self, name: str, error: BaseException) -> None:
        self._scope.report(
            "failure", f"a consumer of {self._who.queue} has failed: {error_text(error)}", is_rejection=True
        )
        self._settlements.end(error)
        self._notify(error=error)

    async def _lease_all(self) -> None:
        who = self._who
        while True:
            is_speculative = self._prefetch.is_speculative
            leased = await self._host.ask(QUEUE_LEASE, self._lease_query())
            with self._changed:
                self._leases.release_overdue()
                self._leases.update(leased)
                if leased.leases:
                    self._limit_hold(is_speculative=is_speculative)
            self._notify()
            if mismatch := self._leases.mismatch:
                text = f"a consumer waits for another version of {who.queue}, or of this node: {mismatch}"
                self._scope.report("schema", text)
                await asyncio.sleep(ALIVE_S)
                continue
            self._scope.clear("schema")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ALIVE_S):
                    while not self._wanted():
                        await self._demand.wait()
                        self._demand.clear()
            # If the next query overtook a returned job, the host would lease later jobs of its key.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ALIVE_S):
                    await self._settlements.flush_returns()

    def _lease_query(self) -> LeaseQuery:
        who = self._who
        settings = self._settings
        with self._changed:
            waiting, running = self._leases.tickets()
        return LeaseQuery(
            who.queue,
            who.group,
            who.member,
            self._wanted(),
            self._leases.expected_id,
            settings.results_schema,
            self._leases.incarnation,
            waiting,
            running,
        )

    def _notify(self, *, error: BaseException | None = None) -> None:
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()
        self._arrived()

    async def _flush(self) -> None:
        if self._shutdown.has_begun:
            await self._shutdown.finish(self._running)
        self.closed = True
        self._close_by_s = self._loop.time() + CLOSE_S
        self._notify(error=WiringError("this consumer was closed", fix="create a new one", item=self.member))
        with contextlib.suppress(TimeoutError, MeshfoldError):
            async with asyncio.timeout_at(self._close_by_s):
                await self._settlements.flush()

    async def _leave(self) -> None:
        self._settlements.end(TransportClosed("the consumer was closed", address="", because="closed"))
        who = self._who
        with self._changed:
            _, running = self._leases.tickets()
        # If there is no response, the queue detects on its own that the consumer is gone.
        with contextlib.suppress(TimeoutError, MeshfoldError):
            async with asyncio.timeout_at(self._close_by_s):
                await self._host.ask(QUEUE_LEAVE, LeaveQuery(who.queue, who.group, who.member, running))

    def __iter__(self) -> Iterator[Job[T]]:
        return iter(self._next, None)

    def _next(self) -> Job[T] | None:
        if (taken := self._take_or_end()) is None:
            reject_in_loop("`for`", "use `async for`", self._loop)
            with self._changed, self._wanting():
                taken = self._changed.wait_for(self._take_or_end)
        return None if taken == "end" else taken

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Job[T]:
        if (taken := self._take_or_end()) is None:
            with self._wanting():
                taken = await self._arrived.until(self._take_or_end)
        if not isinstance(taken, Job):
            raise StopAsyncIteration
        return taken

    def __enter__(self) -> Self:
        reject_in_loop("`with`", "use `async with`", self._loop)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self.closed:
            self.close().result()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
