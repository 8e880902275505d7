"""Policies: what happens after a tick has failed. Every failure is counted and reported first."""

from __future__ import annotations

from typing import TypeAlias

import msgspec
from meshfold.core.errors import WiringError

__all__ = ("DeadLetter", "Policy", "Restart", "Retry", "Skip", "Stop", "chain")


class _Policy(msgspec.Struct, frozen=True, tag_field="kind", forbid_unknown_fields=True, omit_defaults=True):
    def _at_least(self, **lowest: float) -> None:
        for name, least in lowest.items():
            if not least <= getattr(self, name) < 1e9:
                raise WiringError(
                    f"{type(self).__name__} cannot have {name}={getattr(self, name)}",
                    fix=f"use at least {least}, and less than 10^9",
                    item=name,
                )


class Skip(_Policy, frozen=True, tag="skip"):
    """Give the tick up and continue with the next one. This is the default."""


class Stop(_Policy, frozen=True, tag="stop"):
    """Stop the actor and keep the tick. `Network.resume` and `Network.replace` continue with it.

    When its inputs are full, producers wait or their events are dropped, as their connections declare.
    """


class DeadLetter(_Policy, frozen=True, tag="dead_letter"):
    """Put the tick aside, publish the reason on the output `dead_letters`, and continue. `Network.redrive` repeats it.

    :param capacity: how many ticks are kept. When there are as many, the next failure stops the actor. A native template
        continues instead, and reports each further failure without keeping it
    :raises WiringError: if the capacity is below 1
    """

    capacity: int = 1024

    def __post_init__(self) -> None:
        self._at_least(capacity=1)


class Retry(_Policy, frozen=True, tag="retry"):
    """Repeat the tick after a pause, by the graph's clock. Results of later ticks wait, so the order stays.

    :param times: how often it is repeated
    :param backoff: the first pause, in seconds
    :param factor: each pause is this much longer than the one before
    :param backoff_max: the longest pause, in seconds
    :param then: what happens when the last attempt has failed, too
    :raises WiringError: if `times` or `factor` is below 1, or a pause is negative
    """

    times: int = 3
    backoff: float = 0.1
    factor: float = 2.0
    backoff_max: float = 60.0
    then: Policy = DeadLetter()

    def __post_init__(self) -> None:
        self._at_least(times=1, backoff=0, factor=1, backoff_max=0)

    def pause(self, attempt: int) -> float:
        """Return the seconds to wait after a failed attempt. Attempts count from 1."""
        try:
            return min(self.backoff * float(self.factor) ** (attempt - 1), self.backoff_max)
        except OverflowError:
            return self.backoff_max if self.backoff else 0.0


class Restart(_Policy, frozen=True, tag="restart"):
    """Call `stop` and `start` of the actor, then repeat the tick with the state of the last complete one.

    An actor that was added as a class gets a new instance, and one that runs in a process gets a new process.

    :param times: the most restarts in `within` seconds
    :param then: what happens instead of one more
    :raises WiringError: if `times` is below 1, or `within` is below 1 ms
    """

    times: int = 3
    within: float = 60.0
    then: Policy = Stop()

    def __post_init__(self) -> None:
        self._at_least(times=1, within=0.001)


#: What `Network.add` takes as `on_failure`.
Policy: TypeAlias = Skip | Stop | DeadLetter | Retry | Restart


def chain(policy: object) -> list[Policy]:
    """Return a policy and those that follow it.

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
