"""Restores the saved state of operators into the current version of the program.

Invariants:
- An operator receives only state that was saved under its name and with the same stages.
- Incompatible state is rejected, unless the user has passed `reset_state`.
- An actor that had no state to lose may be replaced or removed.
- The state of an operator that this version does not have is kept for a month, so a rollback loses nothing.
- With `reset_state`, the windows of actors are also rebuilt as `actor_changes.py` defines.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from meshfold_core.errors import DecodeError, SchemaMismatch, WiringError
from meshfold_core.graph import Graph
from meshfold_core.logs import get_logger
from meshfold_core.model.route import Route
from meshfold_core.operators.state_changes import Increment, StateChanges
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.pipelines.actor_changes import ActorChanges, ActorDefinition, actor_definitions
from meshfold_mesh.consumers.pipelines.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.output_progress import ANNOUNCER
from meshfold_mesh.consumers.pipelines.task import LostState
from meshfold_native import wall_ns

__all__ = ("SavedOperators",)

_log = get_logger("meshfold.mesh")

KEPT_NS: Final = 30 * 86_400 * 10**9
_OPERATOR: Final = "operator "
_PROGRAM: Final = "program"
_EMPTY: Final = "empty actors"
_EMPTY_ACTORS: Final = Codec("pipeline.empty_actors", list[str])
#: The definition of an actor is a part of its own, so that it stays with the state during a rebuild.
_DEFINITION: Final = "definition "
_ACTOR_DEFINITION: Final = Codec("pipeline.actor_definition", ActorDefinition)
#: Replaces the state that a replay has built for an actor which had none.
_NO_STATE: Final = b"none"


class _Known(NamedTuple):
    """An operator of this version, or of an earlier one."""

    #: the addresses of its first input and of its output
    ends: tuple[str, str]
    #: since when no version has had it, in ns since 1970; 0 while one does
    absent_ns: int = 0


_OPERATORS: Final = Codec("pipeline.operators", dict[str, _Known])


def _named(saved: Mapping[str, bytes], prefix: str) -> dict[str, bytes]:
    return {part.removeprefix(prefix): data for part, data in saved.items() if part.startswith(prefix)}


class SavedOperators:
    """Restores the operators that are installed in a graph.

    :param initial: the initial events of the actors' inputs
    :param reset_state: whether an operator with incompatible state starts empty
    :raises WiringError, SchemaMismatch: if the state of an operator is incompatible
    """

    def __init__(
        self,
        graph: Graph,
        saved: Mapping[str, bytes],
        initial: Mapping[Route[Any], list[bytes]],
        outputs: Sequence[Route[Any]],
        *,
        reset_state: bool,
    ) -> None:
        self._graph = graph
        self.dependencies = dependencies = Dependencies(graph)
        self._reset_state = reset_state
        self._changes = StateChanges(graph)
        #: the operators whose state was dropped, or has to be built
        self.dropped: set[str] = set()
        self._known = {
            name: _Known((info.inputs[0].route.address, info.sink.address if info.sink else ""))
            for name, info in dependencies.operators.items()
            if info.inputs and info.label != ANNOUNCER
        }
        self._absent: dict[str, bytes] = {}
        self._empty = set(_EMPTY_ACTORS.decode(saved[_EMPTY])) if _EMPTY in saved else set[str]()
        earlier = _OPERATORS.decode(saved[_PROGRAM]) if _PROGRAM in saved else {}
        new = {known.ends: name for name, known in self._known.items() if name not in earlier}
        before = {name: _ACTOR_DEFINITION.decode(data) for name, data in _named(saved, _DEFINITION).items()}
        after = actor_definitions(dependencies, initial)
        self._definitions = {_DEFINITION + name: _ACTOR_DEFINITION.encode(own) for name, own in after.items()}
        changes = ActorChanges(dependencies, before if reset_state and _PROGRAM in saved else after, after)
        for name in sorted(changes.windows):
            self._drop_or_reject(name, "it is new, or its input has changed")
        states = {name: data for name, data in _named(saved, _OPERATOR).items() if data != _NO_STATE}
        for name, data in states.items():
            if name in dependencies.operators:
                self._restore(name, data)
            elif reset_state and name in before and before[name].timing:
                _log.info("%s no longer has the window %s", graph.name, name)
            elif name in earlier and name not in self._empty:
                self._retain(name, data, earlier[name], new)
        self._program = _OPERATORS.encode(self._known)
        rebuilt = self.dropped.intersection(dependencies.operators)
        kept = [
            name
            for name in dependencies.operators
            if name not in rebuilt and (name in states or name in after)
        ]
        self.lost = LostState(kept, changes.retimed_outputs(rebuilt, outputs)) if self.dropped else None
        self._unchanged = set(kept) - changes.feeding_only(rebuilt, outputs)

    def _restore(self, name: str, data: bytes) -> None:
        try:
            if name not in self.dropped:
                self._changes.restore(name, data)
        except (WiringError, SchemaMismatch, DecodeError) as error:
            if name not in self._empty:
                self._drop_or_reject(name, error.what, error)

    def unchanged(self, parts: Mapping[str, bytes | Increment]) -> dict[str, bytes]:
        """Return the parts of a whole state that a rebuild must leave as they are."""
        rebuilt = self.dependencies.operators.keys() - self._unchanged
        replaced = {prefix + name for name in rebuilt for prefix in (_OPERATOR, _DEFINITION)}
        return {_OPERATOR + name: _NO_STATE for name in self._unchanged} | {
            part: data for part, data in parts.items() if isinstance(data, bytes) and part not in replaced
        }

    def _retain(self, name: str, data: bytes, known: _Known, new: Mapping[tuple[str, str], str]) -> None:
        now_ns = wall_ns(self._graph)
        if not known.absent_ns and known.ends in new:
            self._drop_or_reject(
                name, f'the operator "{name}" has a saved state, and is now "{new[known.ends]}"'
            )
        elif now_ns - (known.absent_ns or now_ns) < KEPT_NS:
            if not known.absent_ns:
                _log.warning(
                    "%s no longer has the operator %s; its state is kept for 30 days", self._graph.name, name
                )
            self._known[name] = _Known(known.ends, known.absent_ns or now_ns)
            self._absent[_OPERATOR + name] = data

    def _drop_or_reject(self, name: str, why: str, cause: Exception | None = None) -> None:
        consumer = self._graph.name
        if self._reset_state:
            _log.warning("%s resets the state of %s: %s", consumer, name, why)
            self.dropped.add(name)
            return
        what = f"{consumer} cannot continue: {why}"
        fix = (
            "roll back to the earlier version, or declare the pipeline with reset_state=True,"
            " so that this operator rebuilds its state from the retained events"
        )
        if isinstance(cause, SchemaMismatch):
            fix += "; or, if its aggregates and keys remain valid, accept the old schema with keep_state=True"
            raise SchemaMismatch(what, fix=fix, **cause.fields) from None
        raise WiringError(what, fix=fix, item=name) from None

    def save(self, *, whole: bool, check: Callable[[], object]) -> dict[str, bytes | Increment]:
        """Return the parts of the state. The parameters and errors are those of `StateChanges.capture`."""
        states = self._changes.capture(whole=whole, check=check)
        parts = {_OPERATOR + name: data for name, data in states.items()}
        if self._changes.empty_actors:
            parts[_EMPTY] = _EMPTY_ACTORS.encode(self._changes.empty_actors)
        return {**self._absent, **parts, **self._definitions, _PROGRAM: self._program}
