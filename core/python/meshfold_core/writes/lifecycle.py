"""Lifecycles: a supervisor that sends requests until a device has reached a target state.

Requested and reported values may have different schemas.
`matches` decides whether a report fulfils the target, and `plan` returns the next request on the way there.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.kernel.edge import Edge
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry, plain_retry
from meshfold_core.writes.binding import Shadow
from meshfold_core.writes.guarded_write import epoch_after
from meshfold_native import now_ns

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.route import Route

__all__ = ("Lifecycle", "LifecycleStatus")

Phase = Literal["idle", "converged", "converging", "failed"]


@dataclass(frozen=True, slots=True)
class LifecycleStatus[I, O]:
    """The current state of a supervisor: its target, the newest report,
    and the attempts of the current step.
    """

    phase: Phase
    target: I | None
    observed: O | None
    attempts: int
    #: when the backoff after the last request ends, in ns of the graph's clock; None if there was no request
    backoff_ends: int | None


class Lifecycle[I, O]:
    """Sends requests to a device until it reports the target state.

    It retries according to a policy, and fails once the attempts are exhausted.

    :param matches: whether a reported value fulfils the target
    :param plan: returns the next request, given the target and the reported value (None before the first
        report). By default, the target itself is requested
    :param retry: the retry policy for the request of a step. Each retry happens in the first epoch after its
        backoff. The default is `Retry(7, backoff=1.0)`.
        A new report that does not fulfil the target begins the next step
    """

    def __init__(
        self,
        shadow: Shadow[I, O],
        graph: Kernel,
        *,
        matches: Callable[[I, O], bool],
        plan: Callable[[I, O | None], I] | None = None,
        retry: Retry | None = None,
    ) -> None:
        require_plain("a lifecycle", matches, plan)
        self._shadow = shadow
        self._graph = graph
        self._matches = matches
        self._plan = plan or (lambda target, observed: target)
        self._retry = Retry(7, backoff=1.0) if retry is None else plain_retry(retry)
        self._target: list[I] = []
        self._epoch = 0
        self._attempts = 0
        #: when the backoff after the last request ends, in ns of the graph's clock
        self._backoff_ends = 0
        self._step: str | None = None
        self._failed = False

    def target(self, value: I) -> None:
        """Set a new target and clear an earlier failure.

        :raises EncodeError: if the value does not match the schema
        """
        self._shadow.binding.request.encode_value(value)
        self._target = [value]
        self._attempts = 0
        self._step = None
        self._failed = False

    def step(self, epoch: int | None = None) -> Event[I] | None:
        """Run one epoch: send the request that is due and return its event, or None if none is due.

        :param epoch: the number of the epoch. The default is the next one
        :raises WiringError: if the number is not greater than the last one
        """
        now = self._epoch = epoch_after(self._epoch, epoch)
        if self.status().phase in ("idle", "converged", "failed"):
            return None
        observed = self._graph.latest(self._shadow.binding.reported)
        seen = None if observed is None else observed.id
        if self._attempts and seen != self._step:
            self._attempts = 0
        if self._attempts and now_ns(self._graph) < self._backoff_ends:
            return None
        if self._attempts > self._retry.times:
            self._failed = True
            return None
        request = self._plan(self._target[0], None if observed is None else observed.value)
        self._step = seen
        self._attempts += 1
        self._backoff_ends = now_ns(self._graph) + int(self._retry.delay(self._attempts) * 1e9)
        parents = [] if observed is None else [observed]
        return self._shadow.request(request, epoch=now, parents=parents)

    def status(self) -> LifecycleStatus[I, O]:
        """Return the current state."""
        observed = self._graph.latest(self._shadow.binding.reported)
        value = None if observed is None else observed.value
        if not self._target:
            return LifecycleStatus("idle", None, value, 0, None)
        phase: Phase = "failed" if self._failed else "converging"
        if observed is not None and self._matches(self._target[0], observed.value):
            phase = "converged"
            self._failed = False
        return LifecycleStatus(
            phase, self._target[0], value, self._attempts, self._backoff_ends if self._attempts else None
        )

    def follow(self, epochs: Route[int]) -> Edge:
        """Run an epoch whenever the int on `epochs` grows."""

        def step(event: Event[int]) -> None:
            if event.value > self._epoch:
                self.step(event.value)

        return self._graph.observe(epochs, step)
