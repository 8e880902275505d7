"""`Job`: a job that is leased to a consumer."""

from __future__ import annotations

import contextlib
from types import TracebackType
from typing import Any, Final, Generic, Self, TypeVar

from meshfold.core import Event, Route
from meshfold.core.errors import MeshfoldError, TooLarge, WiringError
from meshfold.mesh.protocol.queues import JOB_BYTES_MAX, REASON_CHARS_MAX, Outcome
from meshfold.mesh.work.queues.settlements import Settlement, Settlements

__all__ = ("Job",)

T = TypeVar("T")
_NO_RESULT: Final = ...


class Job(Generic[T]):
    """A job that is leased to one consumer, like a `Delivery` of a mailbox.

    Use it as a context manager: the end of the block acknowledges the job, an exception returns it for another attempt. Only
    the first outcome of a job counts.
    """

    def __init__(
        self,
        settlements: Settlements,
        results: Route[Any] | None,
        incarnation: bytes,
        event: Event[T],
        ticket: int,
        attempt: int,
        deadline: int,
    ) -> None:
        self._settlements = settlements
        self._results = results
        self._incarnation = incarnation
        self._settlement: Settlement | None = None
        self.event = event
        #: identifies this delivery
        self.ticket = ticket
        #: number of this attempt, from 1
        self.attempt = attempt
        #: about when the lease expires, in ns of `time.monotonic_ns`
        self.deadline = deadline

    @property
    def id(self) -> str:
        """The id of the job's event. It is the same in every attempt, so use it to make external effects idempotent."""
        return self.event.id

    @property
    def value(self) -> T:
        """The value of the event."""
        return self.event.value

    def ack(self, result: object = _NO_RESULT) -> Settlement:
        """Acknowledge the job. Its group does not receive it again. Returns at once.

        :param result: a value for the queue's route `results`. It is published if and only if this acknowledgement counts
        :raises EncodeError: if the result does not fit the schema; the job is still leased
        :raises TooLarge: if it has more than 256 KiB
        :raises WiringError: if the queue has no route for results
        :raises TransportClosed: if the consumer is closed
        """
        return self._settle(
            Outcome(self.ticket, "ack", None if result is _NO_RESULT else self._encode(result))
        )

    def nack(self, *, retryable: bool = True, reason: str = "") -> Settlement:
        """Return the job for another attempt, after the backoff and before later jobs. Returns at once.

        :param retryable: False makes it a dead letter at once
        :param reason: the reason that the dead letter shows; the first 500 characters count
        :raises TransportClosed: if the consumer is closed
        """
        text = reason[:REASON_CHARS_MAX].encode(errors="replace").decode()
        return self._settle(Outcome(self.ticket, "retry" if retryable else "poison", None, text))

    def _encode(self, result: object) -> bytes:
        if self._results is None:
            raise WiringError("this queue has no route for results", fix="pass `results`", item="results")
        data = self._results.encode_value(result)
        if len(data) > JOB_BYTES_MAX:
            raise TooLarge(
                f"the result has {len(data)} bytes, above the limit of {JOB_BYTES_MAX}",
                fix="store it elsewhere, and return where",
                item=self._results.text,
                size_bytes=len(data),
                limit_bytes=JOB_BYTES_MAX,
            )
        return data

    def _settle(self, outcome: Outcome) -> Settlement:
        if self._settlement is None:
            self._settlement = self._settlements.add(self._incarnation, outcome, self.event)
        return self._settlement

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.ack()
        else:
            with contextlib.suppress(MeshfoldError):
                self.nack(reason=f"{type(error).__name__}: {error}")
