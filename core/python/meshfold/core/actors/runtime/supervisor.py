"""Supervision: commits the ticks of an actor, and applies its policy to those that failed."""

from __future__ import annotations

from collections import defaultdict, deque
from typing import TYPE_CHECKING, Any

from meshfold._native import between_turns, in_turn, now_ns
from meshfold.core.actors.design.member import DEAD_LETTERS
from meshfold.core.actors.policy import DeadLetter, Policy, Restart, Retry, Skip, Stop
from meshfold.core.actors.report import REPORT, NetworkEvent
from msgspec.structs import replace

if TYPE_CHECKING:
    from meshfold.core.actors.runtime.step import LocalStep
    from meshfold.core.actors.tick import Ending, Tick

__all__ = ("Supervisor",)


class Supervisor:
    """Settles leased ticks.

    :param policies: the policy of the actor and those that follow it
    """

    def __init__(self, step: LocalStep, policies: list[Policy]) -> None:
        self._step, self._policies = step, policies
        #: the times of the latest restarts in ns, by the position of their policy
        self._restarts: dict[int, deque[int]] = defaultdict(deque)

    def settle(self, tick: Tick[Any], ending: Ending | None) -> bool:
        """Commit a tick, or handle its failure. Return whether the actor has to restart."""
        if ending is None:
            self._step.commit(tick)
            return False
        if ending.failure is not None:
            return self.fail(tick, ending.failure)
        if ending.late is not None:
            self._step.report_failure(tick, ending.late)
        self._step.commit(tick, ending.timer)
        self._step.changed()
        return False

    def fail(self, tick: Tick[Any], reason: str, *, fatal: bool = False) -> bool:
        """Report a failure and apply the policy. Return whether the actor has to restart.

        :param fatal: stop the actor, whatever its policy is
        """
        step = self._step
        failure = step.report_failure(tick, reason)
        policy, pause = (Stop(), 0.0) if fatal else self._choose(tick.attempt)
        match policy:
            case Skip():
                step.reject(tick, "skip")
            case Retry() | Restart():
                step.reports.add(
                    replace(failure, kind="retried" if isinstance(policy, Retry) else "restarted")
                )
                step.reject(tick, "retry", round(pause * 1e9))
            case DeadLetter():
                letter = replace(failure, kind="dead_letter")
                self._put_aside(tick, letter, (step.output(DEAD_LETTERS), REPORT.encode(letter), None))
            case Stop():
                self._put_aside(tick, replace(failure, kind="stopped"), None)
        step.changed()
        return isinstance(policy, Restart)

    def _put_aside(
        self, tick: Tick[Any], report: NetworkEvent, letter: tuple[int, bytes, None] | None
    ) -> None:
        """Settle and report in one step: a reader of the report may redrive at once, and a drain must not miss it."""

        def both() -> None:
            self._step.reject(tick, "stop" if letter is None else "dead", letter=letter)
            self._step.reports.add(report)

        if in_turn(self._step.graph):
            both()
        else:
            between_turns(self._step.graph, both)

    def _choose(self, attempt: int) -> tuple[Policy, float]:
        """Return the first policy that is not used up, and the seconds until the next attempt."""
        for position, policy in enumerate(self._policies):
            match policy:
                case Retry() if attempt <= policy.times:
                    return policy, policy.pause(attempt)
                case Restart() if attempt <= policy.times and self._may_restart(position, policy):
                    return policy, 0.0
                case Retry() | Restart():
                    attempt = max(attempt - policy.times, 1)
                case DeadLetter() if self._step.gauges().get("dead", 0) >= policy.capacity:
                    break
                case _:
                    return policy, 0.0
        return Stop(), 0.0

    def _may_restart(self, position: int, policy: Restart) -> bool:
        now, times = now_ns(self._step.graph), self._restarts[position]
        while times and now - times[0] >= policy.within * 1e9:
            times.popleft()
        if len(times) >= policy.times:
            return False
        times.append(now)
        return True
