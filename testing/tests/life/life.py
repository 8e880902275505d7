"""`Life`: names one life of the plant, runs it, and says how it went."""

from dataclasses import dataclass
from typing import Final

from mesh.tests.support.small_checkpoints import small_checkpoints
from testing.tests.life.actions.table import ACTIONS
from testing.tests.life.known_failures import KNOWN_FAILURES, remaining_actions
from testing.tests.life.plan import Plan, draw_plan, plan_of
from testing.tests.life.scenario import Outcome, live

COMMAND: Final = "python -m testing.tests.life"


@dataclass(frozen=True)
class Life:
    """One life, as the command line names it."""

    seed: int = 0
    all_actions: bool = False
    actions: tuple[str, ...] = ()
    known: str | None = None

    @property
    def plan(self) -> Plan:
        if self.known is not None:
            return KNOWN_FAILURES[self.known].plan
        if self.actions:
            return plan_of(self.seed, [ACTIONS[name] for name in self.actions])
        return draw_plan(self.seed, list(ACTIONS.values()) if self.all_actions else remaining_actions())

    @property
    def command(self) -> str:
        """The command that repeats it."""
        if self.known is not None:
            return f"{COMMAND} --known {self.known}"
        options = [f"--action {name}" for name in self.actions] + ["--all-actions"] * self.all_actions
        return " ".join([COMMAND, f"--seed {self.seed}", *options])

    def run(self) -> Outcome:
        with small_checkpoints(self.seed):
            return live(self.plan)

    def as_expected(self, outcome: Outcome) -> bool:
        if self.known is None:
            return not outcome.violations
        return KNOWN_FAILURES[self.known].is_among(outcome.violations)

    def report(self, outcome: Outcome) -> str:
        """Return the timeline, the violations, and the command that repeats them."""
        lines = [*outcome.timeline, f"seed {outcome.seed}: {outcome.actions}"]
        lines += [f"  violation: {violation}" for violation in outcome.violations] or ["  no violation"]
        if self.known is not None:
            failure = KNOWN_FAILURES[self.known]
            lines.append(
                f"  expected: {failure.violation}: {failure.says or '...'}. If it is fixed, delete its entry"
            )
        return "\n".join([*lines, f"  repeat it: {self.command}"])
