"""Capture and restore of the state of all operators in a graph.

Checkpoint files and consumers both store this state. `capture_state` takes a consistent snapshot, and
`restore_state` loads it into the operators with the same names. Operators with equal names are distinguished
by installation order, so the second is `NAME #2`. Stateless operators have no entry. `stage_shapes.py`
defines how an operator may differ from the one that saved its state.
"""

import functools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.operators.actor_shape import ActorShape
from meshfold_core.operators.layers import Piece, as_layer, layers_in
from meshfold_core.operators.operator import (
    Background,
    Installed,
    folds_of,
    restore_operator,
    saved_routes_of,
)
from meshfold_core.operators.stage_shapes import realigned, shapes_of
from meshfold_core.record_codec import Codec
from meshfold_native import OperatorInfo, checkpoint_rows, notes, operators

if TYPE_CHECKING:
    from meshfold_native import GraphBase

__all__ = (
    "STATE_PARTS",
    "GraphState",
    "capture_state",
    "first_layer",
    "is_empty_actor",
    "named_operators",
    "numbered",
    "restore_layers",
    "restore_state",
    "wiring_of",
)

#: The state of each operator, by its name.
GraphState = dict[str, bytes]
STATE_PARTS: Final = Codec[Sequence[Any]]("operator.state_parts", list[memoryview])
_SHAPES: Final = Codec[Sequence[str] | ActorShape]("operator.state_shape", cast(Any, list[str] | ActorShape))


def capture_state(graph: GraphBase) -> GraphState:
    """Return a consistent snapshot of the state of all operators.

    :raises WiringError: if the state of an operator cannot be saved, or inside an observer
    """
    installed = functools.cache(lambda: notes(graph))

    def functions(number: int) -> list[bytes]:
        folds = [fold.save() for fold in folds_of(graph, number)]
        return [*folds, *wiring_of(graph, number, installed().get(number), is_final=True)]

    rows = checkpoint_rows(graph, functions, set())
    named = zip(numbered(row[1] for row in rows), rows, strict=True)
    return {name: first_layer(parts[:-2], parts[-2:]) for name, (_, _, parts) in named if any(parts[:-2])}


def wiring_of(graph: GraphBase, number: int, note: object, *, is_final: bool = False) -> list[bytes]:
    """Return what a state must record of its operator: its routes with their schemas, and its shape.

    :param is_final: no layers will be appended to the state
    """
    actor = _actor_of(note)
    shape = (
        _shapes(note, len(folds_of(graph, number))) if actor is None else actor.state_shape(is_final=is_final)
    )
    return [saved_routes_of(graph, note), _SHAPES.encode(shape)]


def first_layer(parts: list[bytes], wiring: list[bytes]) -> bytes:
    """Return a layer with which an operator's state may begin. The others have only the parts."""
    return as_layer(STATE_PARTS.encode([*parts, *wiring]))


def restore_state(graph: GraphBase, state: Mapping[str, bytes]) -> list[str]:
    """Restore the state of each operator.

    Returns the names in the state that are not installed, except those of actors with empty state.

    :raises WiringError: if a part does not fit the operator with its name;
        the operators before it are restored
    :raises SchemaMismatch, DecodeError: if its values cannot be converted to the current schemas
    """
    installed = named_operators(graph)
    for name, data in state.items():
        if name in installed:
            restore_layers(graph, name, installed[name].id, [data])
    return [name for name, data in state.items() if name not in installed and not _is_empty(data)]


def restore_layers(graph: GraphBase, name: str, number: int, state: Sequence[Piece]) -> bool:
    """Restore one operator, and return whether its state was saved with the same wiring.

    Raises the same errors as `restore_state`.
    """
    try:
        first, *later = layers_in(*state)
        *own, routes, saved_shapes = STATE_PARTS.decode(first)
        parts: list[list[Piece]] = [[part] for part in own]
        for layer in map(STATE_PARTS.decode, later):
            has_wiring = len(layer) == len(parts) + 2
            for pieces, part in zip(parts, layer[:-2] if has_wiring else layer, strict=True):
                if part:
                    pieces.append(part)
        shapes = _SHAPES.decode(saved_shapes)
    except (ValueError, msgspec.MsgspecError) as error:
        raise WiringError(f"the saved state of {name} cannot be read: {error}", item=name) from None
    note = notes(graph).get(number)
    actor = _actor_of(note)
    try:
        if isinstance(shapes, ActorShape) and actor is not None:
            actor.check_state(name, shapes)
        elif isinstance(shapes, ActorShape) or actor is not None:
            raise WiringError(
                f"the saved state of {name} belongs to {'a pipeline' if actor else 'an actor'}",
                fix="restore the previous definition, or use a new name to start with empty state",
                item=name,
            )
        elif present := _shapes(note, len(folds_of(graph, number))):
            parts = realigned(name, parts, shapes, present)
        restore_operator(graph, number, parts, bytes(routes))
    except MeshfoldError:
        if isinstance(shapes, ActorShape) and shapes.is_empty:
            return False
        raise
    return [routes, saved_shapes] == wiring_of(graph, number, note)


def _is_empty(state: bytes) -> bool:
    """Return whether a state is that of an actor which had nothing to lose."""
    try:
        shapes = _SHAPES.decode(STATE_PARTS.decode(layers_in(state)[0])[-1])
    except ValueError, IndexError, msgspec.MsgspecError:
        return False
    return isinstance(shapes, ActorShape) and shapes.is_empty


def is_empty_actor(note: object) -> bool:
    """Return whether an operator is an actor with no state and no queued events."""
    actor = _actor_of(note)
    return actor is not None and actor.state_shape(is_final=True).is_empty


def _actor_of(note: object) -> Background | None:
    return note.reader if isinstance(note, Installed) and isinstance(note.reader, Background) else None


def named_operators(graph: GraphBase) -> dict[str, OperatorInfo]:
    """Return the installed operators by the names under which their state is saved."""
    installed = operators(graph)
    return dict(zip(numbered(info.name for info in installed), installed, strict=True))


def _shapes(note: object, folds: int) -> tuple[str, ...]:
    return shapes_of(note, folds) if isinstance(note, Installed) else ()


def numbered(names: Iterable[str]) -> Iterator[str]:
    """Return the names under which the states of operators with these names are saved."""
    seen: Counter[str] = Counter()
    for name in names:
        seen[name] += 1
        yield name if seen[name] == 1 else f"{name} #{seen[name]}"
