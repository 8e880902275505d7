"""Supervision: commits the ticks of an actor, and applies its policy to those that failed."""

from typing import TYPE_CHECKING, Any, Final, Literal

from msgspec.structs import replace

from meshfold_actors.design.member import DEAD_LETTERS, Member
from meshfold_actors.report import REPORT, NetworkEvent, clear_retry, report_retry, report_stop
from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.kernel.consumer_hooks import FailedTick
from meshfold_core.kernel.kernel import hooks_of
from meshfold_core.model.failure_policy import (
    DeadLetter,
    Escalation,
    Policy,
    Restart,
    Retry,
    Skip,
    Stop,
    chain,
)
from meshfold_native import PayloadPending, between_turns, in_turn, now_ns

if TYPE_CHECKING:
    from meshfold_actors.runtime.step import LocalStep
    from meshfold_actors.tick import Tick, TickOutcome

__all__ = ("Supervisor",)

#: The number of ticks whose waits for payloads are remembered.
WAITING_TICKS_MAX: Final = 1024


class Supervisor:
    """Settles the leased ticks of an actor."""

    def __init__(self, step: LocalStep, member: Member) -> None:
        self._step = step
        self._member = member
        self._hooks = hooks = hooks_of(step.graph)
        #: a byte stream can be read only once
        self._reads_streams = any(port.streams for port in member.inputs.values())
        policies = member.policies
        if hooks is not None and member.spec.on_failure is None:
            policies = chain(DeadLetter() if self._reads_streams else hooks.retry)
        self._escalation = Escalation(policies)
        #: by tick: the attempts that ended to wait for a payload, which the policy does not count
        self._waits: BoundedDict[str, int] = BoundedDict(WAITING_TICKS_MAX)

    def settle(self, tick: Tick[Any], ending: TickOutcome | None, error: BaseException | None = None) -> bool:
        """Commit a tick, or handle its failure. Return whether the actor has to restart.

        :param error: what the tick has raised in this process
        """
        if ending is None:
            self._step.commit(tick)
            return False
        if isinstance(error, PayloadPending):
            self._wait_for_payload(tick)
            return False
        if error is not None and self._hooks is not None and not ending.is_rejected:
            self._hooks.on_exception(f"the actor {self._step.name}", error)
        if ending.failure is not None:
            return self.fail(
                tick, ending.failure, is_rejected=ending.is_rejected, is_unfetched=ending.is_unfetched
            )
        if ending.late is not None:
            self._step.report_failure(tick, ending.late)
        self._step.commit(tick, ending.timer)
        self._step.changed()
        return False

    def _wait_for_payload(self, tick: Tick[Any]) -> None:
        step = self._step
        assert step.fetches is not None and self._hooks is not None
        self._waits[tick.id] = self._waits.pop(tick.id, 0) + 1
        step.reject(tick, "retry", round(step.fetches.next_pause_s() * 1e9))
        self._hooks.announce_change()

    def fail(
        self,
        tick: Tick[Any],
        reason: str,
        *,
        fatal: bool = False,
        is_rejected: bool = False,
        is_unfetched: bool = False,
    ) -> bool:
        """Report a failure and apply the policy. Return whether the actor has to restart.

        :param fatal: stop the actor, whatever its policy is
        :param is_rejected: do not retry the tick
        :param is_unfetched: likewise, because a lazy payload could not be fetched
        """
        step = self._step
        if step.fetches is not None:
            step.fetches.clear()
        failure = step.report_failure(tick, reason)
        attempt = max(1, tick.attempt - self._waits.get(tick.id, 0))
        dead = step.gauges().get("dead", 0) if self._hooks is None else 0
        policy: Policy = Stop()
        pause = 0.0
        if not fatal:
            now = now_ns(step.graph)
            policy, pause = self._escalation.choose(
                attempt, dead, now, is_rejected=is_rejected or is_unfetched
            )
        match policy:
            case Skip():
                step.reject(tick, "skip")
            case Retry() | Restart():
                step.reports.add(
                    replace(failure, kind="retried" if isinstance(policy, Retry) else "restarted")
                )
                step.reject(tick, "retry", round(pause * 1e9))
                if self._hooks is not None:
                    report_retry(step.problems, failure)
                    self._hooks.retrying[step.number] = self._check_retry
                    self._hooks.announce_change()
            case DeadLetter():
                letter = replace(failure, kind="dead_letter")
                has_port = DEAD_LETTERS in self._member.outputs
                result = (step.output(DEAD_LETTERS), REPORT.encode(letter), None) if has_port else None
                self._set_aside(tick, "dead" if policy.capacity else "skip", letter, result, is_unfetched)
            case Stop():
                self._set_aside(tick, "stop", replace(failure, kind="stopped"), None)
        step.changed()
        return isinstance(policy, Restart)

    def _check_retry(self) -> None:
        if self._hooks is not None and not self._step.control("failing"):
            self._hooks.retrying.pop(self._step.number, None)
            clear_retry(self._step.problems)

    def _set_aside(
        self,
        tick: Tick[Any],
        verdict: Literal["dead", "skip", "stop"],
        report: NetworkEvent,
        letter: tuple[int, bytes, None] | None,
        is_unfetched: bool = False,
    ) -> None:
        """Settle and report atomically, because a reader may redrive immediately and a drain must see it."""

        def both() -> None:
            if verdict == "stop":
                report_stop(self._step.problems, report.error)
            if verdict == "dead" and self._hooks is not None:
                events = () if self._reads_streams else tuple(tick.event(port) for port in tick.ports)
                attempts = max(1, tick.attempt - self._waits.pop(tick.id, 0))
                self._hooks.failed_ticks.append(
                    FailedTick(self._step.number, events, report.error, attempts, is_unfetched)
                )
                self._step.reject(tick, "skip", letter=letter)
            else:
                self._step.reject(tick, verdict, letter=letter)
            self._step.reports.add(report)

        if in_turn(self._step.graph):
            both()
        else:
            between_turns(self._step.graph, both)
