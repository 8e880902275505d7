"""Supervision of native templates.

The engine announces each tick that fails, and keeps it until the policy has decided.
"""

import dataclasses
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from meshfold_actors.actor import Native
from meshfold_actors.design.member import DEAD_LETTERS
from meshfold_actors.ports import CAPACITY_EVENTS
from meshfold_actors.report import NetworkEvent, Reports, clear_retry, report_retry, report_stop
from meshfold_core.kernel.consumer_hooks import ConsumerHooks, FailedTick
from meshfold_core.kernel.kernel import hooks_of
from meshfold_core.model.failure_policy import DeadLetter, Escalation, Policy, Restart, Retry, Skip, Stop
from meshfold_core.operators.stage import Stage
from meshfold_native import fail_step, is_busy, now_ns, settle_template, waiting_in

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.event import Event
    from meshfold_core.model.problems import Problems

__all__ = ("TemplateSupervisor",)

#: The verdict for the engine, and the kind of report. A template has nothing to restart, so a restart only
#: retries the tick.
_ACTIONS: Final = {
    Skip: ("skip", None),
    Retry: ("retry", "retried"),
    Restart: ("retry", "restarted"),
    DeadLetter: ("dead", "dead_letter"),
    Stop: ("stop", "stopped"),
}


class TemplateSupervisor:
    """Applies the policy of one native template."""

    __slots__ = ("_escalation", "_graph", "_name", "_problems", "_reports", "number", "stopped")

    def __init__(
        self, graph: Kernel, name: str, policies: list[Policy], reports: Reports, problems: Problems
    ) -> None:
        self._graph = graph
        self._name = name
        self._reports = reports
        self._problems = problems
        self._escalation = Escalation(policies)
        #: the number of the operator, once it is installed
        self.number = 0
        #: whether a failure has stopped the template
        self.stopped = False

    def supervised(self, native: Native) -> Native:
        """Return the stages to install.

        They are the same with every policy, so that each can load the state of another.
        """
        stages = [*native.stages]
        policies = self._escalation.policies
        if policies != [Skip()]:
            more: dict[str, dict[str, Any]] = {
                "tick": {"queued": True},
                "template": {"queue": CAPACITY_EVENTS, "latest": stages[0].config.get("wait") == "latest"},
            }
            stages = [dataclasses.replace(part, config={**part.config, **more[part.kind]}) for part in stages]
        stages.append(Stage("foreign", {"way": "spread"}, function=self._failed))
        stages.append(Stage("foreign", {"way": "filter"}, function=bool))
        return Native(stages, native.source, DEAD_LETTERS if isinstance(policies[-1], DeadLetter) else None)

    def resume(self) -> None:
        """Retry the tick that stopped the template, or that it inherited, and then run the queued ticks."""
        self.stopped = False
        if waiting_in(self._graph, self.number):
            settle_template(self._graph, self.number, "resume")

    def _failed(
        self, why: str | None, attempt: int, dead: int, last: int, *events: Event[Any]
    ) -> NetworkEvent | None:
        """Settle and report a tick.

        Return its dead letter, if it has one. `why` is None if the tick has succeeded.
        """
        inputs = tuple(event.id for event in events)
        tick = inputs[last] if inputs else ""
        report = NetworkEvent(kind="tick", actor=self._name, tick=tick, attempt=attempt, inputs=inputs)
        if self._reports.ticks:
            self._reports.add(report)
        if why is None:
            return None
        hooks = hooks_of(self._graph)
        policy, pause = self._escalation.choose(attempt, dead if hooks is None else 0, now_ns(self._graph))
        verdict, kind = _ACTIONS[type(policy)]
        self.stopped = verdict == "stop"
        if self.stopped:
            report_stop(self._problems, why)
        report = replace(report, kind="failed", error=why)
        if hooks is not None:
            self._notify_consumer(hooks, policy, report, events)
        is_kept_here = hooks is None and policy != DeadLetter(0)
        settled = "skip" if verdict == "dead" and not is_kept_here else verdict
        settle_template(self._graph, self.number, settled, round(pause * 1e9), why)
        self._reports.add(report)
        if kind is not None:
            self._reports.add(report := replace(report, kind=kind))
        return report if verdict == "dead" else None

    def _notify_consumer(
        self, hooks: ConsumerHooks, policy: Policy, failure: NetworkEvent, events: tuple[Event[Any], ...]
    ) -> None:
        if self._escalation.policies == [Skip()]:
            hooks.raised[failure.error] = None
            fail_step(self._graph, self.number, failure.error, events[-1] if events else None)
        elif isinstance(policy, DeadLetter) and policy.capacity:
            failed = FailedTick(self.number, events, failure.error, failure.attempt)
            hooks.failed_ticks.append(failed)
            hooks.undo.append(partial(hooks.failed_ticks.remove, failed))
        elif isinstance(policy, Retry | Restart):
            report_retry(self._problems, failure)
            hooks.retrying[self.number] = partial(self._check_retry, hooks)

    def _check_retry(self, hooks: ConsumerHooks) -> None:
        if self.stopped or not is_busy(self._graph, self.number):
            del hooks.retrying[self.number]
            clear_retry(self._problems)
