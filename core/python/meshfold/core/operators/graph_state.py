"""The state of a graph: that of each operator, by name. Checkpoints, cuts and tasks all store this, each in its own place.

`capture_state` takes it as of one moment, and `restore_state` gives it back to the operators with the same names. Operators with equal
names are told apart by the order in which they were installed: the second is `NAME #2`. One without state has no part.
`stage_shapes.py` says how an operator may differ from the one that has saved its state.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, TypeVar

import msgspec
from meshfold._native import OperatorInfo, checkpoint_rows, notes, operators
from meshfold.core.errors import WiringError
from meshfold.core.operators.operator import Installed, folds_of, restore_operator, saved_routes_of
from meshfold.core.operators.stage_shapes import realigned, shapes_of

if TYPE_CHECKING:
    from meshfold._native import GraphBase

__all__ = ("GraphState", "capture_state", "named_operators", "restore_state")

T = TypeVar("T")

#: The state of each operator, by its name.
GraphState = dict[str, bytes]


def capture_state(graph: GraphBase, meanwhile: Callable[[], object] = int) -> GraphState:
    """Return the state of all operators, as of one moment.

    :param meanwhile: called once at that moment, when no thread can make an operator emit
    :raises WiringError: if the state of an operator cannot be saved, or inside an observer
    """
    once = functools.cache(meanwhile)
    installed = functools.cache(lambda: notes(graph))

    def functions(number: int) -> list[bytes]:
        once()
        folds = [fold.save() for fold in folds_of(graph, number)]
        note = installed().get(number)
        return [*folds, saved_routes_of(graph, note), msgspec.msgpack.encode(_shapes(note, len(folds)))]

    rows = checkpoint_rows(graph, functions)
    once()
    named = zip(_numbered(name for name, _ in rows), rows, strict=True)
    return {name: msgspec.msgpack.encode(stages) for name, (_, stages) in named if any(stages[:-2])}


def restore_state(graph: GraphBase, state: Mapping[str, bytes]) -> list[str]:
    """Give the operators their state. Return the names in the state that are not installed.

    :raises WiringError: if a part does not fit the operator with its name; the operators before it are restored
    :raises SchemaMismatch, DecodeError: if its values cannot be converted to the present schemas
    """
    installed = named_operators(graph)
    for name, data in state.items():
        if name in installed:
            number = installed[name].id
            *parts, routes, shapes = _decoded(name, data, list[bytes])
            present = _shapes(notes(graph).get(number), len(folds_of(graph, number)))
            if present:
                parts = realigned(name, parts, _decoded(name, shapes, list[str]), present)
            restore_operator(graph, number, [*parts, routes])
    return [name for name in state if name not in installed]


def named_operators(graph: GraphBase) -> dict[str, OperatorInfo]:
    """Return the installed operators by the names under which their state is saved."""
    installed = operators(graph)
    return dict(zip(_numbered(info.name for info in installed), installed, strict=True))


def _shapes(note: object, folds: int) -> tuple[str, ...]:
    return shapes_of(note, folds) if isinstance(note, Installed) else ()


def _decoded(name: str, data: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except msgspec.MsgspecError as error:
        raise WiringError(f"the saved state of {name} cannot be read: {error}", item=name) from None


def _numbered(names: Iterable[str]) -> Iterator[str]:
    seen: Counter[str] = Counter()
    for name in names:
        seen[name] += 1
        yield name if seen[name] == 1 else f"{name} #{seen[name]}"
