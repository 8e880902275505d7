"""A write that waits for its guards, and when it is tried again."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from meshfold.core.errors import WiringError

if TYPE_CHECKING:
    from meshfold.core.model.event import Event
    from meshfold.core.model.route import Route

__all__ = ("GuardedWrite", "RetryPolicy", "epoch_after")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """When an unacknowledged write is published again.

    The next attempt is at least `backoff` + 1 epochs and `seconds` seconds after the last one.

    :param max_attempts: the number of attempts, including the first
    :param backoff: epochs between attempts
    :param factor: multiplies the backoff after each attempt
    :param max_backoff: the largest backoff, in epochs
    :param jitter: the largest number of epochs added. It differs between writes and attempts, but is the same in every run
    :raises WiringError: if a number is out of range
    """

    max_attempts: int = 1
    backoff: int = 0
    factor: float = 1.0
    max_backoff: int = 1024
    jitter: int = 0
    seconds: float = 0.0

    def __post_init__(self) -> None:
        if (
            self.max_attempts < 1
            or self.backoff < 0
            or self.factor < 1
            or self.jitter < 0
            or self.seconds < 0
        ):
            raise WiringError(
                "this retry policy is not valid",
                fix="use at least one attempt, a factor of at least 1 and no negative numbers",
                item="retry",
            )

    @classmethod
    def never(cls) -> RetryPolicy:
        """Return a policy with a single attempt."""
        return cls()

    @classmethod
    def immediate(cls, max_attempts: int) -> RetryPolicy:
        """Return a policy that retries in each epoch."""
        return cls(max_attempts)

    @classmethod
    def fixed_backoff(cls, max_attempts: int, backoff_epochs: int) -> RetryPolicy:
        """Return a policy that always waits the same number of epochs."""
        return cls(max_attempts, backoff_epochs)

    @classmethod
    def exponential(cls, max_attempts: int, backoff_epochs: int = 1, *, max_backoff: int = 64) -> RetryPolicy:
        """Return a policy that doubles the backoff after each attempt, with jitter up to the first backoff."""
        return cls(max_attempts, backoff_epochs, 2.0, max_backoff, backoff_epochs)

    def wait(self, write: int, attempts: int) -> int:
        """Return the number of epochs between attempt number `attempts` and the next."""
        backoff = min(int(self.backoff * self.factor ** (attempts - 1)), self.max_backoff)
        if self.jitter:
            digest = hashlib.sha256(f"{write}.{attempts}".encode()).digest()
            backoff += int.from_bytes(digest[:4], "big") % (self.jitter + 1)
        return backoff + 1


@dataclass(slots=True)
class GuardedWrite(Generic[T]):
    """A waiting write. `baseline` is the newest acknowledgement when the write was made; only newer ones count."""

    number: int
    target: Route[T]
    value: T
    not_before_epoch: int
    not_before: int | None
    watermark: tuple[Route[int], int] | None
    after_ack: Route[Any] | None
    ack_route: Route[Any] | None
    needs_credit: bool
    expires_at_epoch: int | None
    retry: RetryPolicy
    dead_letter: Route[T] | None
    parents: list[str]
    baseline: tuple[bytes, bytes, int] | None
    after_baseline: tuple[bytes, bytes, int] | None
    attempts: int = 0
    last_epoch: int = 0
    last_time: int = 0
    sent: Event[T] | None = None
    #: whether it may have been published before a restart
    repeated: bool = False


def epoch_after(last: int, wanted: int | None) -> int:
    """Return `wanted`, or the epoch after `last` if it is None. Raises WiringError unless it is after `last`."""
    if wanted is not None and wanted <= last:
        raise WiringError(
            f"epoch {wanted} is not after {last}", fix=f"use a number above {last}", item="epoch"
        )
    return last + 1 if wanted is None else wanted
