"""Savepoints, which let a graph run in steps and roll back a failed step in memory.

The engine restores its operators, routes and taps (`core/src/engine/savepoint.rs`), and each `Fold` restores
its keys. Both record only what a step changes. Actors with a queue do not take part in a step: their ticks
run after it, and their results wait for a later step.
"""

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final, NamedTuple

from meshfold_core.errors import Rejected
from meshfold_core.model.failure_policy import is_unfetched
from meshfold_core.operators.operator import Installed
from meshfold_core.operators.stage import Fold
from meshfold_native import begin_step, end_step, notes, step_progress, supervise

if TYPE_CHECKING:
    from meshfold_core.kernel.consumer_hooks import ConsumerHooks
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("Savepoints", "StepFailure", "StepOutcome")

#: The exceptions that the engine keeps of one step.
_EXCEPTIONS_MAX: Final = 1024
#: A window stage pauses after this many results in one step, and continues with the timers of the next.
STEP_RESULTS: Final = 16_384


class StepFailure(NamedTuple):
    """A failure of an operator or an observer."""

    number: int
    name: str
    why: str
    #: whether the most recently started event or result caused the failure, rather than a window or timer
    is_blamed: bool
    #: the key and the time of what has failed, if they are known
    result: tuple[str | None, int] | None
    error: BaseException | None
    #: whether a retry cannot help, because `Rejected` was raised, or an expression or a fetch failed
    is_final: bool


class StepOutcome(NamedTuple):
    """The outcome of a step, which stops after the first turn with a failure."""

    failures: list[StepFailure]
    #: the number of pushed events that were skipped as a result
    skipped: int
    #: how many results have left their actors, and the operator and the output of the last one
    sent: int
    last_sender: tuple[int, int]


_Row = tuple[int, str, str, bool, tuple[str | None, int] | None, BaseException | None]


class Savepoints:
    """The savepoints of a fully installed graph. From now on, its timers fire only inside steps.

    :param exempt: the operators whose failures are only counted
    :param templates: the operators that also report losses of earlier events,
        for which the current one is not to blame
    """

    def __init__(
        self, graph: Kernel, hooks: ConsumerHooks, exempt: Collection[int], templates: Collection[int]
    ) -> None:
        self._graph = graph
        self._hooks = hooks
        self._templates = templates
        installed = {number: note for number, note in notes(graph).items() if isinstance(note, Installed)}
        calls = (call for note in installed.values() for run in note.functions for _, call in run)
        self._folds = [call for call in calls if isinstance(call, Fold)]
        #: the failures that have happened outside of steps, and so were not undone. The caller removes them
        self.stray: list[StepFailure] = []
        supervise(graph, list(exempt), STEP_RESULTS, hooks.announce_change)

    def attempt(self, action: Callable[[], object], results: int = 0) -> StepOutcome:
        """Run a step. If it has failures or a pending payload, call `keep` or `roll_back` next.

        :param results: how many results may leave their actors
        :raises WiringError: if the state of an operator cannot be saved
        """
        for fold in self._folds:
            fold.savepoint(self._hooks.raised)
        if stray := begin_step(self._graph, results):
            self.stray += self._failures(stray)
        action()
        rows, skipped, sent, last_sender = step_progress(self._graph)
        if not rows and not self._hooks.has_pending_payload:
            self.keep()
        return StepOutcome(self._failures(rows) if rows else [], skipped, sent, last_sender)

    def _failures(self, rows: list[_Row]) -> list[StepFailure]:
        raised = self._hooks.raised
        failures: list[StepFailure] = []
        for number, name, why, is_blamed, result, kept in rows:
            error = kept or raised.get(why)
            is_loss = number in self._templates and why not in raised
            is_final = len(rows) <= _EXCEPTIONS_MAX if error is None else isinstance(error, Rejected)
            is_final |= is_unfetched(error)
            failures.append(
                StepFailure(number, name, why, is_blamed and not is_loss, result, error, is_final)
            )
        return failures

    def keep(self) -> None:
        """Commit the step. The ticks that it queued may now run."""
        for fold in self._folds:
            fold.release()
        self._end(keep=True)

    def roll_back(self) -> None:
        """Roll back all effects of the step."""
        for fold in self._folds:
            fold.roll_back()
        for undo in reversed(self._hooks.undo):
            undo()
        self._end(keep=False)

    def _end(self, *, keep: bool) -> None:
        self._hooks.undo.clear()
        self._hooks.raised.clear()
        self._hooks.fetch = None
        end_step(self._graph, keep)
