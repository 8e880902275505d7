"""Supervision: commits the ticks of an actor, and applies its policy to those that failed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

from meshfold._native import between_turns, in_turn, now_ns
from meshfold.core.actors.design.member import DEAD_LETTERS
from meshfold.core.actors.report import REPORT, NetworkEvent, report_stop
from meshfold.core.model.failure_policy import DeadLetter, Escalation, Policy, Restart, Retry, Skip, Stop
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
        self._step = step
        self._escalation = Escalation(policies)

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
        dead = step.gauges().get("dead", 0)
        now = now_ns(step.graph)
        policy, pause = (Stop(), 0.0) if fatal else self._escalation.choose(tick.attempt, dead, now)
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
                result = (step.output(DEAD_LETTERS), REPORT.encode(letter), None)
                self._put_aside(tick, "dead" if policy.capacity else "skip", letter, result)
            case Stop():
                self._put_aside(tick, "stop", replace(failure, kind="stopped"), None)
        step.changed()
        return isinstance(policy, Restart)

    def _put_aside(
        self,
        tick: Tick[Any],
        verdict: Literal["dead", "skip", "stop"],
        report: NetworkEvent,
        letter: tuple[int, bytes, None] | None,
    ) -> None:
        """Settle and report in one step: a reader of the report may redrive at once, and a drain must not miss it."""

        def both() -> None:
            if verdict == "stop":
                report_stop(self._step.problems, report.error)
            self._step.reject(tick, verdict, letter=letter)
            self._step.reports.add(report)

        if in_turn(self._step.graph):
            both()
        else:
            between_turns(self._step.graph, both)
