"""Restores the saved state of operators into the current version of the program.

Invariants:
- An operator receives only state that was saved under its name, with the same stages and the same sources.
- Any other stateful operator is rebuilt. For actors, `actor_changes.py` defines that.
- So is one behind an edited `key_by` function, but it keeps its state if no replay can rebuild that.
  The same holds for any edited function before a window that no repair recomputes.
- An actor that had no state to lose may be replaced or removed.
- A removed actor that would not be rebuilt keeps its state for a month, so a rollback loses nothing.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from meshfold_core.errors import DecodeError, SchemaMismatch, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.operators.layers import Rewrite
from meshfold_core.operators.state_changes import Increment, StateChanges
from meshfold_core.record_codec import NEWEST_LEVEL, Codec, VersionedCodec
from meshfold_mesh.consumers.pipelines.analysis.actor_changes import (
    ActorChanges,
    ActorDefinition,
    actor_definitions,
    digest,
)
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import is_stateless, rebuilt_from
from meshfold_mesh.consumers.pipelines.analysis.output_progress import ANNOUNCER
from meshfold_mesh.consumers.pipelines.analysis.program_digest import key_digests, window_digests
from meshfold_mesh.consumers.pipelines.analysis.state_sources import (
    rebuild_needs,
    source_digests,
    window_widths,
)
from meshfold_mesh.consumers.pipelines.task import LostState, TaskContext
from meshfold_native import format_level_of, wall_ns

__all__ = ("SavedOperators", "is_widened", "saved_widths")


_log = get_logger("meshfold.mesh")

KEPT_NS: Final = 30 * 86_400 * 10**9
#: The most operators that a rejection names.
REASONS_MAX: Final = 2
_KEEP_STATE: Final = " (if its aggregates and keys remain valid, accept the old schema with keep_state=True)"
_OPERATOR: Final = "operator "
_PROGRAM: Final = "program"
_EMPTY: Final = "empty actors"
_EMPTY_ACTORS: Final = Codec("pipeline.empty_actors", list[str])
#: The definition of an actor is a part of its own, so that it stays with the state during a rebuild.
_DEFINITION: Final = "definition "
_ACTOR_DEFINITION: Final = Codec("pipeline.actor_definition", ActorDefinition)
#: The same for another operator: see `source_digests`.
_SOURCES: Final = "sources "
#: See `key_digests` and `window_digests`. A checkpoint has them from the level of corrections on.
_KEYS: Final = "keys "
_WIDTHS: Final = "window widths"
_WIDTHS_RECORD: Final = VersionedCodec("pipeline.window_widths", dict[str, int], since=4)
#: Replaces the state that a replay has built for an actor which had none.
_NO_STATE: Final = b"none"


class _Known(NamedTuple):
    """An operator of this version, or of an earlier one."""

    #: the addresses of its first input and of its output
    ends: tuple[str, str]
    #: since when no version has had it, in ns since 1970; 0 while one does
    absent_ns: int = 0


_OPERATORS: Final = Codec("pipeline.operators", dict[str, _Known])


def _named[T](saved: Mapping[str, T], prefix: str) -> dict[str, T]:
    return {part.removeprefix(prefix): saved[part] for part in saved if part.startswith(prefix)}


def _saved_states(context: TaskContext, dependencies: Dependencies) -> dict[str, list[bytes]]:
    states = _named(context.saved.pieces, _OPERATOR)
    for name, info in dependencies.operators.items() if context.has_removed_input else ():
        if info.label == ANNOUNCER:
            # It would report the origins of that input, and readers would wait for them.
            states.pop(name, None)
    return {name: own for name, own in states.items() if own != [_NO_STATE]}


def saved_widths(saved: Mapping[str, bytes]) -> dict[str, int]:
    """Return the `window_widths` of the version that has written a checkpoint. Level 3 has none."""
    return _WIDTHS_RECORD.decode(saved[_WIDTHS]) if _WIDTHS in saved else {}


def is_widened(before_ns: int, after_ns: int) -> bool:
    """Return whether each window consists of several earlier ones, and so closes no sooner."""
    return 0 < before_ns < after_ns and after_ns % before_ns == 0


class SavedOperators:
    """Restores the operators that are installed in a graph.

    :param initial: the initial events of the actors' inputs
    :param inputs: the stored and the live ones
    :param unrepaired: the outputs that are closed, or have no history
    :param has_side_effects: whether a replay would repeat those of an actor
    """

    def __init__(
        self,
        context: TaskContext,
        initial: Mapping[Route[Any], list[bytes]],
        inputs: Sequence[Route[Any]],
        outputs: Sequence[Route[Any]],
        *,
        unrepaired: Sequence[Route[Any]],
        has_side_effects: bool,
    ) -> None:
        self._graph = graph = context.graph
        saved = context.saved
        self.dependencies = dependencies = Dependencies(graph)
        self.changes = StateChanges(graph)
        #: the operators whose state was dropped, or has to be built, each with the reason
        self.dropped: dict[str, str] = {}
        self._known = {
            name: _Known((info.inputs[0].route.address, info.sink.address if info.sink else ""))
            for name, info in dependencies.operators.items()
            if info.inputs and info.label != ANNOUNCER
        }
        self._absent: dict[str, bytes] = {}
        self._empty = set(_EMPTY_ACTORS.decode(saved[_EMPTY])) if _EMPTY in saved else set[str]()
        earlier = _OPERATORS.decode(saved[_PROGRAM]) if _PROGRAM in saved else {}
        before = {name: _ACTOR_DEFINITION.decode(data) for name, data in _named(saved, _DEFINITION).items()}
        after = actor_definitions(dependencies, initial)
        sources = source_digests(graph, dependencies)
        stateful = {name: own for name, own in sources.items() if not is_stateless(dependencies, name)}
        self._definitions = {_DEFINITION + name: _ACTOR_DEFINITION.encode(own) for name, own in after.items()}
        self._definitions |= {_SOURCES + name: own for name, own in stateful.items()}
        changes = ActorChanges(dependencies, before if _PROGRAM in saved else after, after)
        states = _saved_states(context, dependencies)
        outdated = set(changes.windows)
        for name, own in stateful.items() if _PROGRAM in saved else ():
            # Level 3 has no digests.
            seems_same = (
                name in states
                and not (name in earlier and earlier[name].absent_ns)
                and rebuilt_from(dependencies, inputs, name).isdisjoint(context.new_inputs)
            )
            if saved.get(_SOURCES + name, own if seems_same else None) != own:
                outdated.add(name)
        for name in sorted(outdated):
            self.dropped[name] = f'the stages or the inputs of the operator "{name}" have changed'
        removed: list[str] = []
        for name, data in states.items():
            if name in dependencies.operators:
                self._restore(name, data)
            elif name in earlier and name not in self._empty:
                if earlier[name].absent_ns or (name in before and not before[name].timing):
                    self._retain(name, b"".join(data), earlier[name])
                else:
                    _log.info("%s no longer has the operator %s", graph.name, name)
                    removed.append(name)
        self._program = _OPERATORS.encode(self._known)
        is_optional = not self.dropped
        self._keys = key_digests(graph, dependencies, stateful)
        for name, own in window_digests(graph, dependencies, unrepaired).items():
            self._keys[name] = digest((self._keys.get(name), own))
        edited = self._drop_edited(saved, inputs, has_side_effects=has_side_effects)
        rebuilt = set(self.dropped)
        kept = [
            name
            for name in dependencies.operators
            if name not in rebuilt and (name in states or name in after or name in stateful)
        ]
        self._unchanged = set(kept) - changes.feeding_only(rebuilt, outputs)
        # The others get all their input without a replay.
        replayed = [
            name
            for name in self.dropped
            if name in after or rebuilt_from(dependencies, inputs, name).difference(context.unread_inputs)
        ]
        # A new operator may be a removed one with another name.
        replacing = [name for name in replayed if removed or (name in states and name not in self._empty)]
        replacing = [name for name in replacing if is_optional or name not in edited]
        reasons = [self.dropped[name] for name in replacing if name in states]
        reasons += [f'the operator "{name}" has a saved state, and was replaced' for name in removed]
        old_inputs = [route for route in inputs if route not in context.new_inputs]
        needs = rebuild_needs(dependencies, old_inputs, replacing, has_side_effects=has_side_effects)
        widened = self._widened(saved, outputs)
        retimed = [address for address in changes.retimed_outputs(rebuilt, outputs) if address not in widened]
        change = "; ".join(reasons[:REASONS_MAX])
        self.lost = LostState(kept, retimed, change, needs, is_optional) if replayed else None

    def _drop_edited(
        self, saved: Mapping[str, bytes], inputs: Sequence[Route[Any]], *, has_side_effects: bool
    ) -> list[str]:
        """Drop the operators whose state only an edited function has outdated, and return their names."""
        edited = {name for name, own in self._keys.items() if saved.get(_KEYS + name, own) != own}
        names = sorted(edited - self.dropped.keys())
        if rebuild_needs(self.dependencies, inputs, names, has_side_effects=has_side_effects).obstacle:
            return []
        self.dropped |= {
            name: f'the keys or the functions of the operator "{name}" have changed' for name in names
        }
        return names

    def _widened(self, saved: Mapping[str, bytes], outputs: Sequence[Route[Any]]) -> set[str]:
        before = saved_widths(saved)
        after = window_widths(self.dependencies, outputs)
        if after:
            self._definitions[_WIDTHS] = _WIDTHS_RECORD.encode(after, level=NEWEST_LEVEL)
        return {key for key, ns in after.items() if is_widened(before.get(key, 0), ns)}

    def _restore(self, name: str, data: list[bytes]) -> None:
        try:
            if name not in self.dropped:
                self.changes.restore(name, data)
        except (WiringError, SchemaMismatch, DecodeError) as error:
            if name not in self._empty:
                self.dropped[name] = error.what + (_KEEP_STATE if isinstance(error, SchemaMismatch) else "")

    def unchanged(self, parts: Mapping[str, bytes | Increment]) -> dict[str, bytes]:
        """Return the parts of a whole state that a rebuild must leave as they are."""
        rebuilt = self.dependencies.operators.keys() - self._unchanged
        prefixes = _OPERATOR, _DEFINITION, _SOURCES, _KEYS
        replaced = {prefix + name for name in rebuilt for prefix in prefixes}
        return {_OPERATOR + name: _NO_STATE for name in self._unchanged} | {
            part: data for part, data in parts.items() if isinstance(data, bytes) and part not in replaced
        }

    def _retain(self, name: str, data: bytes, known: _Known) -> None:
        now_ns = wall_ns(self._graph)
        if now_ns - (known.absent_ns or now_ns) < KEPT_NS:
            if not known.absent_ns:
                _log.warning(
                    "%s no longer has the operator %s; its state is kept for 30 days", self._graph.name, name
                )
            self._known[name] = _Known(known.ends, known.absent_ns or now_ns)
            self._absent[_OPERATOR + name] = data

    def save(self, rewrite: Rewrite, check: Callable[[], object]) -> dict[str, bytes | Increment]:
        """Return the parts of the state. The parameters and errors are those of `StateChanges.capture`."""
        states = self.changes.capture(rewrite, check)
        parts = {_OPERATOR + name: data for name, data in states.items()}
        if self.changes.empty_actors:
            parts[_EMPTY] = _EMPTY_ACTORS.encode(self.changes.empty_actors)
        if format_level_of(self._graph) >= CORRECTIONS_LEVEL:
            parts |= {_KEYS + name: own for name, own in self._keys.items()}
        return {**self._absent, **parts, **self._definitions, _PROGRAM: self._program}
