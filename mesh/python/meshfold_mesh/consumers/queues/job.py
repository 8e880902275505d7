"""`Job`: a job that is leased to a consumer."""

import contextlib
import threading
import weakref
from types import TracebackType
from typing import Any, Final, Literal, Self

from meshfold_core.durations import Duration
from meshfold_core.errors import MeshfoldError, Rejected, TooLarge, WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.text import encodable
from meshfold_mesh.base.shutdown import Caller, current_caller
from meshfold_mesh.consumers.queues.delay import checked_seconds
from meshfold_mesh.consumers.queues.settlements import Settlement, Settlements
from meshfold_mesh.delivery.current_inputs import CurrentInputs
from meshfold_mesh.protocol.queues import JOB_BYTES_MAX, REASON_CHARS_MAX, Outcome

__all__ = ("Job", "Lease")

_NO_RESULT: Final = ...


class Lease:
    """A consumer's record of one delivery.

    It outlives the `Job` that the program holds. Only its first outcome is sent.
    """

    __slots__ = (
        "_lock",
        "_settlements",
        "attempt",
        "event",
        "holder",
        "incarnation",
        "lost",
        "settlement",
        "ticket",
    )

    def __init__(
        self, settlements: Settlements, incarnation: bytes, ticket: int, attempt: int, event: Event[Any]
    ) -> None:
        self._settlements = settlements
        self._lock = threading.RLock()
        self.incarnation = incarnation
        self.ticket = ticket
        self.attempt = attempt
        self.event = event
        self.settlement: Settlement | None = None
        #: whether it has ended without an outcome of the program
        self.lost = False
        #: the task or thread that has received the job, or has entered its `with` block. The reference is
        #: weak, because the job may be the result of that task
        self.holder: weakref.ref[Caller] | None = None

    @property
    def is_over(self) -> bool:
        """Whether nothing remains to be reported to the host."""
        return self.lost if self.settlement is None else self.settlement.answered

    def settle(self, outcome: Outcome) -> Settlement:
        """Send an outcome, unless there is one already."""
        with self._lock:
            if self.lost:
                return self._settlements.too_late(self.ticket, self.event)
            if self.settlement is None:
                self.settlement = self._settlements.add(self.incarnation, outcome, self.event)
            return self.settlement

    def fail(
        self, how: Literal["retry", "dead_letter"], reason: str, delay_s: float | None = None
    ) -> Settlement:
        """Send a failure, unless there is an outcome already."""
        text = encodable(reason, REASON_CHARS_MAX)
        return self.settle(Outcome(self.ticket, how, None, text, delay_s))

    def revoke(self, reason: str) -> None:
        """Revoke the job from the program and count a failed attempt, unless it already has an outcome."""
        with self._lock:
            if self.settlement is None:
                self.fail("retry", reason)
                self.lost = True


class Job[T]:
    """A job that is leased to one consumer, like a `Delivery` of a mailbox.

    Use it as a context manager. Leaving the block normally acknowledges the job, an exception returns it to
    the queue for another attempt, and `Rejected` makes it a dead letter. Only the first outcome of a job
    counts. The lease lasts as long as the program holds this object and its node is alive.

    Inside the block, the job is the parent of what `Node.publish` publishes, which inherits its taints,
    labels and correlation id.
    """

    def __init__(self, lease: Lease, results: Route[Any] | None) -> None:
        self._lease = lease
        lease.holder = weakref.ref(current_caller())
        self._results = results
        self._blocks: list[CurrentInputs] = []
        self.event: Event[T] = lease.event
        #: identifies this delivery
        self.ticket = lease.ticket
        #: The number of this attempt, starting at 1.
        self.attempt = lease.attempt

    @property
    def lost(self) -> bool:
        """Whether the lease is lost, because the job was cancelled or timed out, or this node was presumed
        dead.

        No outcome counts after that, so a long job can check this property and stop early. It is updated
        within two seconds if the queue is reachable.
        """
        return self._lease.lost

    @property
    def id(self) -> str:
        """The id of the job's event.

        It is the same in every attempt, so use it to make external effects idempotent.
        """
        return self.event.id

    @property
    def value(self) -> T:
        """The value of the event."""
        return self.event.value

    def ack(self, result: object = _NO_RESULT) -> Settlement:
        """Acknowledge the job, so that its group does not receive it again. The call does not block.

        :param result: a value for the queue's route `results`. It is published if and only if this
            acknowledgement is committed
        :raises EncodeError: if the result does not match the schema; the job remains leased
        :raises TooLarge: if the result exceeds 256 KiB
        :raises WiringError: if the queue has no route for results
        :raises TransportClosed: if the consumer is closed
        """
        return self._lease.settle(
            Outcome(self.ticket, "ack", None if result is _NO_RESULT else self._encode(result))
        )

    def nack(self, *, retryable: bool = True, reason: str = "", delay: Duration | None = None) -> Settlement:
        """Return the job to the queue, to be retried after the backoff.

        Later jobs with the same key wait for it. The call does not block.

        :param retryable: False makes the job a dead letter immediately
        :param reason: the reason that the dead letter shows, truncated to 500 characters
        :param delay: how long to wait instead of the backoff, in seconds
        :raises WiringError: if the delay is negative or longer than 366 days
        :raises TransportClosed: if the consumer is closed
        """
        delay_s = None if delay is None else checked_seconds(delay)
        return self._lease.fail("retry" if retryable else "dead_letter", reason, delay_s)

    def postpone(self, delay: Duration) -> Settlement:
        """Return the job to the queue for later delivery, without counting an attempt.

        Later jobs with the same key wait for it. The call does not block.

        :param delay: how long to wait, in seconds
        :raises WiringError: if the delay is negative or longer than 366 days
        :raises TransportClosed: if the consumer is closed
        """
        return self._lease.settle(Outcome(self.ticket, "release", delay_s=checked_seconds(delay)))

    def _encode(self, result: object) -> bytes:
        if self._results is None:
            raise WiringError("this queue has no route for results", fix="pass `results`", item="results")
        data = self._results.encode_value(result)
        if len(data) > JOB_BYTES_MAX:
            raise TooLarge(
                f"the result has {len(data)} bytes, above the limit of {JOB_BYTES_MAX}",
                fix="store it elsewhere, and return a reference to it",
                item=self._results.text,
                size_bytes=len(data),
                limit_bytes=JOB_BYTES_MAX,
            )
        return data

    def __enter__(self) -> Self:
        self._blocks.append(CurrentInputs([self.event]))
        self._blocks[-1].__enter__()
        self._lease.holder = weakref.ref(current_caller())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._blocks:
            self._blocks.pop().__exit__()
        if error is None:
            self.ack()
        else:
            with contextlib.suppress(MeshfoldError):
                self.nack(
                    retryable=not isinstance(error, Rejected), reason=f"{type(error).__name__}: {error}"
                )
