"""Failure policies, which decide what happens after an error.

Actors accept all policies. Mailboxes, writes and sensors accept only `Retry`.
"""

import contextlib
from collections import deque
from collections.abc import Callable
from typing import Protocol, TypeAlias

import msgspec

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.durations import DurationField, to_seconds
from meshfold_core.errors import MeshfoldError, PayloadDamaged, PayloadGone, WiringError
from meshfold_core.model.clocks import SystemClock

__all__ = (
    "DeadLetter",
    "Escalation",
    "Policy",
    "Restart",
    "Retry",
    "Skip",
    "SleepingClock",
    "Stop",
    "chain",
    "is_unfetched",
    "mark_unfetched",
    "plain_retry",
)


class SleepingClock(Protocol):
    """A clock that can sleep: `SystemClock`, or `ManualClock`, which returns immediately."""

    def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`."""
        ...


class _Policy(msgspec.Struct, frozen=True, tag_field="kind", forbid_unknown_fields=True, omit_defaults=True):
    def _to_seconds(self, *names: str) -> None:
        for name in names:
            msgspec.structs.force_setattr(self, name, to_seconds(getattr(self, name), name))

    def _at_least(self, **lowest: float) -> None:
        for name, least in lowest.items():
            if not least <= getattr(self, name) < 1e9:
                raise WiringError(
                    f"{type(self).__name__} cannot have {name}={getattr(self, name)}",
                    fix=f"use at least {least}, and less than 10^9",
                    item=name,
                )


class Skip(_Policy, frozen=True, tag="skip"):
    """Drop the failed tick and continue with the next one. This is the default."""


class Stop(_Policy, frozen=True, tag="stop"):
    """Stop the actor and keep the failed tick. `Network.resume` and `Network.replace` retry it.

    Once the actor's inputs are full, producers block or their events are dropped, depending on each
    connection's overflow rule.
    """


class DeadLetter(_Policy, frozen=True, tag="dead_letter"):
    """Store the failed tick as a dead letter, publish the reason on `dead_letters`, and continue.

    `Network.redrive` retries the stored ticks.

    :param capacity: the maximum number of stored ticks. Once it is reached, the next failure stops the actor.
        With 0, the reason is published, nothing is stored, and the actor never stops
    :raises WiringError: if the capacity is negative
    """

    capacity: int = 1024

    def __post_init__(self) -> None:
        self._at_least(capacity=0)


class Retry(_Policy, frozen=True, tag="retry"):
    """Retry with exponential backoff. Used by actors, mailboxes, queues, guarded writes and sensors.

    `Retry(3)` makes up to four attempts, with delays of 0.1, 0.2 and 0.4 seconds on the graph's clock. While
    an actor waits to retry a tick, the results of its later ticks are held back, which preserves their order.

    :param times: the maximum number of retries after the first attempt
    :param backoff: the delay before the first retry
    :param factor: the multiplier that is applied to the delay after each retry
    :param backoff_max: the maximum delay
    :param then: the policy that an actor applies when all attempts have failed. Only actors accept it
    :raises WiringError: if `factor` is below 1, or `times` or a delay is negative
    """

    times: int = 3
    backoff: DurationField = 0.1
    factor: float = 2.0
    backoff_max: DurationField = 60.0
    then: Policy = DeadLetter()

    def __post_init__(self) -> None:
        self._to_seconds("backoff", "backoff_max")
        self._at_least(times=0, backoff=0, factor=1, backoff_max=0)

    def delay(self, attempt: int) -> float:
        """Return the backoff after a failed attempt, in seconds. Attempts are numbered from 1."""
        first = to_seconds(self.backoff, "backoff")
        longest = to_seconds(self.backoff_max, "backoff_max")
        try:
            return min(first * float(self.factor) ** (attempt - 1), longest)
        except OverflowError:
            return longest if first else 0.0

    def call[T](self, function: Callable[[], T], clock: SleepingClock | None = None) -> T:
        """Call `function` until it succeeds, and return its result. The thread sleeps between the attempts.

        :param clock: the clock to sleep on. The default is the system clock
        :raises Exception: the error of the last attempt.
            KeyboardInterrupt and similar exceptions are not retried
        :raises WiringError: if `function` is async, or the policy has a `then`
        """
        require_plain("Retry.call", function)
        for attempt in range(1, plain_retry(self).times + 1):
            with contextlib.suppress(Exception):
                return function()
            (clock or SystemClock()).sleep(self.delay(attempt))
        return function()


def plain_retry(retry: object) -> Retry:
    """Validate and return the `retry` argument of anything other than an actor.

    :raises WiringError: if it is not a `Retry`, or has a `then`
    """
    if not isinstance(retry, Retry):
        raise WiringError(f"{retry!r:.100} is not a Retry", fix="pass, for example, Retry(3)", item="retry")
    if retry.then != DeadLetter():
        raise WiringError("only actors can use Retry(then=...)", fix="omit `then`", item="retry")
    return retry


class Restart(_Policy, frozen=True, tag="restart"):
    """Restart the actor (`stop`, then `start`) and retry the tick with the state of the last completed tick.

    An actor that was added as a class gets a new instance, and one that runs in a process gets a new process.
    A native template only retries the tick.

    :param times: the maximum number of restarts in any period of `within`
    :param then: the policy that applies once that limit is reached
    :raises WiringError: if `times` is below 1, or `within` is below 1 ms
    """

    times: int = 3
    within: DurationField = 60.0
    then: Policy = Stop()

    def __post_init__(self) -> None:
        self._to_seconds("within")
        self._at_least(times=1, within=0.001)


#: The type of the `on_failure` argument of `Network.add`.
Policy: TypeAlias = Skip | Stop | DeadLetter | Retry | Restart


def chain(policy: object) -> list[Policy]:
    """Return a policy followed by the chain of its `then` fallbacks.

    :raises WiringError: if one of them is not a policy
    """
    if isinstance(policy, Retry | Restart):
        return [policy, *chain(policy.then)]
    if isinstance(policy, Skip | Stop | DeadLetter):
        return [policy]
    raise WiringError(
        f"{policy!r:.100} is not a policy",
        fix="use Skip(), Retry(), Restart(), DeadLetter() or Stop()",
        item="on_failure",
    )


class Escalation:
    """Selects the policy that applies next from an actor's chain of failure policies."""

    __slots__ = ("_restarts", "policies")

    def __init__(self, policies: list[Policy]) -> None:
        self.policies = policies
        #: the times of the latest restarts in ns, by the position of their policy
        self._restarts: dict[int, deque[int]] = {}

    def choose(self, attempt: int, dead: int, now: int, *, is_rejected: bool = False) -> tuple[Policy, float]:
        """Return the first policy that is not exhausted, and the delay until the next attempt in seconds.

        :param dead: how many dead letters the actor has
        :param now: the monotonic time in ns
        :param is_rejected: whether the tick raised `Rejected`, in which case it is not retried
        """
        for position, policy in enumerate(self.policies):
            match policy:
                case Retry() | Restart() if is_rejected:
                    pass
                case Retry() if attempt <= policy.times:
                    return policy, policy.delay(attempt)
                case Restart() if attempt <= policy.times and self._may_restart(position, policy, now):
                    return policy, 0.0
                case Retry() | Restart():
                    attempt = max(attempt - policy.times, 1)
                case DeadLetter() if dead >= policy.capacity > 0:
                    break
                case _:
                    return policy, 0.0
        return Stop(), 0.0

    def _may_restart(self, position: int, policy: Restart, now: int) -> bool:
        times = self._restarts.setdefault(position, deque())
        while times and now - times[0] >= to_seconds(policy.within, "within") * 1e9:
            times.popleft()
        if len(times) >= policy.times:
            return False
        times.append(now)
        return True


def is_unfetched(error: BaseException | None) -> bool:
    """Return whether a lazy payload is gone, invalid or too late. No policy retries that."""
    return isinstance(error, PayloadGone | PayloadDamaged) or (
        isinstance(error, MeshfoldError) and error.fields.get("because") == "payload"
    )


def mark_unfetched(error: MeshfoldError) -> MeshfoldError:
    """Make `is_unfetched` true for an error that the producer of a payload has caused, and return it.

    Otherwise a producer could delay a consumer by its retries, and fill its dead letters.
    """
    error.fields["because"] = "payload"
    return error
