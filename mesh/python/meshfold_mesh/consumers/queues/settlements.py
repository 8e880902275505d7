"""Sends the outcomes of a consumer's jobs to the host in ordered batches, and retries until it responds."""

import asyncio
import concurrent.futures
import threading
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any

from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import EncodeError, LeaseExpired, TransportTimeout
from meshfold_core.model.event import Event
from meshfold_mesh.consumers.queues.host_client import HostClient
from meshfold_mesh.protocol.queues import (
    JOB_BYTES_MAX,
    JOBS_MAX,
    QUEUE_SETTLE,
    MemberQuery,
    Outcome,
    SettleQuery,
    SettleResponse,
)

__all__ = ("Settlement", "Settlements")

_ApiResponse = concurrent.futures.Future[SettleResponse]


class Settlement:
    """The pending outcome of a job. You can await it, or call `result`, to wait until it is committed.

    Waiting is optional. Both forms raise these errors:

    - `LeaseExpired` if the lease had already ended, because the job was cancelled or is being redelivered.
      The result is then dropped.
    - `EncodeError` if the queue rejected the result.
    - `TransportClosed` if the consumer was closed before the queue responded, in which case the outcome is
      unknown.
    """

    __slots__ = ("_answer", "_event", "_loop", "_ticket")

    def __init__(
        self, answer: _ApiResponse, ticket: int, event: Event[Any], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._answer = answer
        self._ticket = ticket
        self._event = event
        self._loop = loop

    @classmethod
    def too_late(cls, ticket: int, event: Event[Any], loop: asyncio.AbstractEventLoop) -> Settlement:
        """Return the settlement of a lease that is known to have ended."""
        answer = _ApiResponse()
        answer.set_result(SettleResponse([ticket]))
        return cls(answer, ticket, event, loop)

    @property
    def answered(self) -> bool:
        """Whether the outcome is known, so that `result` would not block."""
        return self._answer.done()

    @property
    def counted(self) -> bool:
        """Whether the outcome was committed, so that `result` would return immediately."""
        if not self.answered or self._answer.exception() is not None:
            return False
        settled = self._answer.result()
        return self._ticket not in settled.expired and self._ticket not in settled.refused

    def when_answered(self, callback: Callable[[], None]) -> None:
        """Register a callback that runs in the node's event loop once the settlement is `answered`."""
        self._answer.add_done_callback(lambda _: self._loop.call_soon_threadsafe(callback))

    def __await__(self) -> Generator[Any]:
        self._check((yield from asyncio.wrap_future(self._answer).__await__()))

    def result(self, timeout: Duration | None = None) -> None:
        """Block until the outcome is committed.

        :param timeout: how long to wait; None waits indefinitely
        :raises TransportTimeout: if the queue does not respond in time; the outcome is still sent
        :raises WiringError: if it is called in the node's event loop
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        reject_in_loop("result()", "await the settlement", self._loop)
        try:
            self._check(self._answer.result(timeout))
        except concurrent.futures.TimeoutError:
            raise TransportTimeout(
                f"no response from the queue within {timeout} s", timeout_s=timeout
            ) from None

    def _check(self, settled: SettleResponse) -> None:
        if self._ticket in settled.refused:
            raise EncodeError(
                f"the queue has rejected the result of {self._event.id},"
                " because it does not match its schema",
                fix="declare `results` with the same schema as on the node that runs the queue",
            )
        if self._ticket in settled.expired:
            raise LeaseExpired(
                f"the lease on {self._event.id} has ended",
                fix="unless the job was cancelled or timed out, check the network,"
                " and do not block the node's event loop",
                event=self._event.id,
                ticket=self._ticket,
                current=None,
            )


@dataclass(slots=True)
class _Batch:
    incarnation: bytes
    outcomes: list[Outcome] = field(default_factory=list[Outcome])
    answer: _ApiResponse = field(default_factory=_ApiResponse)
    size: int = 0
    open: bool = True
    returns_jobs: bool = False


class Settlements:
    """The outcomes that wait for the host. There are at most as many as the consumer has leases.

    :param on_added: called with each outcome, in the thread that adds it. It must take no lock
    """

    def __init__(
        self,
        host: HostClient,
        member: MemberQuery,
        results_schema: bytes,
        loop: asyncio.AbstractEventLoop,
        on_added: Callable[[Outcome], None],
    ) -> None:
        self._on_added = on_added
        self._host = host
        self._member = member
        self._results_schema = results_schema
        self._loop = loop
        self._lock = threading.Lock()
        self._batches: deque[_Batch] = deque()
        self._wake = asyncio.Event()
        self._error: BaseException | None = None
        #: outcomes that were committed, and outcomes that came too late
        self.committed = self.expired = 0

    def add(self, incarnation: bytes, outcome: Outcome, event: Event[Any]) -> Settlement:
        """Queue an outcome for sending. Thread-safe.

        :raises MeshfoldError: the error that ended the consumer
        """
        with self._lock:
            if self._error is not None:
                raise self._error
            batch = self._batches[-1] if self._batches else None
            if batch is None or not batch.open or batch.incarnation != incarnation:
                self._batches.append(batch := _Batch(incarnation))
                # A caller that stops waiting must not cancel the response for the others.
                batch.answer.set_running_or_notify_cancel()
                self._loop.call_soon_threadsafe(self._wake.set)
            batch.outcomes.append(outcome)
            batch.returns_jobs |= outcome.how in ("retry", "release")
            batch.size += len(outcome.result or b"") + 6 * len(outcome.reason)
            batch.open = batch.size < JOB_BYTES_MAX and len(batch.outcomes) < JOBS_MAX
        self._on_added(outcome)
        return Settlement(batch.answer, outcome.ticket, event, self._loop)

    def too_late(self, ticket: int, event: Event[Any]) -> Settlement:
        """Count an outcome for a lease that is known to have ended."""
        with self._lock:
            self.expired += 1
        return Settlement.too_late(ticket, event, self._loop)

    async def run(self) -> None:
        """Send until cancelled, or until the host rejects."""
        member = self._member
        number = 0
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._batches:
                with self._lock:
                    batch = self._batches[0]
                    batch.open = False
                number += 1
                query = SettleQuery(
                    member.queue,
                    member.group,
                    member.member,
                    batch.incarnation,
                    number,
                    batch.outcomes,
                    self._results_schema,
                )
                settled = await self._host.ask(QUEUE_SETTLE, query)
                ended = {outcome.ticket for outcome in batch.outcomes if outcome.how != "start"}
                with self._lock:
                    self.committed += len(ended.difference(settled.expired, settled.refused))
                    self.expired += len(ended.intersection(settled.expired))
                    self._batches.popleft()
                batch.answer.set_result(settled)

    async def flush(self) -> None:
        """Wait until the host has responded to all outcomes so far."""
        if self._batches:
            await asyncio.wrap_future(self._batches[-1].answer)

    async def flush_returns(self) -> None:
        """Wait until the host knows of all jobs that were returned so far."""
        with self._lock:
            answers = [batch.answer for batch in self._batches if batch.returns_jobs]
        if answers:
            await asyncio.wrap_future(answers[-1])

    def end(self, error: BaseException) -> None:
        """Fail all pending and future outcomes."""
        with self._lock:
            self._error = self._error or error
            while self._batches:
                self._batches.popleft().answer.set_exception(error)
