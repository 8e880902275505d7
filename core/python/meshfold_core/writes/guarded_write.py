"""A pending guarded write and its retry schedule."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from meshfold_core.errors import WiringError

if TYPE_CHECKING:
    from meshfold_core.model.event import Event
    from meshfold_core.model.failure_policy import Retry
    from meshfold_core.model.route import Route

__all__ = ("GuardedWrite", "epoch_after")


@dataclass(slots=True)
class GuardedWrite[T]:
    """A waiting write.

    `baseline` is the newest acknowledgement when the write was created; only newer ones count.
    """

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
    retry: Retry
    dead_letter: Route[T] | None
    parents: list[str]
    #: what it inherits from its parents
    taints: list[str]
    labels: list[str]
    baseline: tuple[bytes, bytes, int] | None
    after_baseline: tuple[bytes, bytes, int] | None
    #: that of its parents
    correlation: str | None = None
    attempts: int = 0
    last_epoch: int = 0
    last_time: int = 0
    sent: Event[T] | None = None
    #: whether it may have been published before a restart
    repeated: bool = False

    @property
    def backoff_ends(self) -> int:
        """When the backoff after the last attempt ends, in ns of the graph's clock."""
        return self.last_time + int(self.retry.delay(self.attempts) * 1e9)


def epoch_after(last: int, wanted: int | None) -> int:
    """Return `wanted`, or the epoch after `last` if it is None.

    Raises WiringError unless it is after `last`.
    """
    if wanted is not None and wanted <= last:
        raise WiringError(
            f"epoch {wanted} is not after {last}", fix=f"use a number above {last}", item="epoch"
        )
    return last + 1 if wanted is None else wanted
