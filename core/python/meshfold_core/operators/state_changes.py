"""Incremental checkpoints, whose cost is proportional to what has changed.

An operator's saved state consists of **layers** (`layers.py`). An **increment** is a layer that is appended
to the previously saved state.

Invariants:

- All layers of a state have the same stages, routes and schemas. If any of these changes, a full state is
  saved.
- Every result of `capture` must be stored, or else the next capture must be full.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from meshfold_core.operators.graph_state import (
    STATE_PARTS,
    is_empty_actor,
    named_operators,
    numbered,
    restore_layers,
    whole_layer,
    wiring_of,
)
from meshfold_core.operators.layers import as_layer
from meshfold_core.operators.operator import folds_of
from meshfold_native import checkpoint_rows, notes, settle_operator

if TYPE_CHECKING:
    from meshfold_native import GraphBase

__all__ = ("Increment", "StateChanges")


class Increment(NamedTuple):
    """Bytes to append to a saved state. They are empty if it has not changed."""

    data: bytes


class _Saved(NamedTuple):
    """What is known of the saved state of an operator."""

    name: str
    #: the last layer of changes of each stage and function, if there is one
    last: list[bytes]


class StateChanges:
    """The operators of a graph whose state is saved. A graph may have only one of these."""

    def __init__(self, graph: GraphBase) -> None:
        self._graph = graph
        #: by the number of the operator
        self._saved: dict[int, _Saved] = {}
        #: the names of the actors whose state was empty at the last `capture`
        self.empty_actors: list[str] = []

    def restore(self, name: str, state: bytes) -> bool:
        """Restore an operator, or return False if none has this name.

        Raises the same errors as `restore_state`.
        """
        info = named_operators(self._graph).get(name)
        if info is None:
            return False
        if restore_layers(self._graph, name, info.id, state):
            self._settle(info.id, name, [])
        return True

    def capture(self, *, whole: bool, check: Callable[[], object] = int) -> dict[str, bytes | Increment]:
        """Return the state of each operator that has one, or what to append to it.

        Raises the same errors as `capture_state`.

        :param whole: return no increments
        :param check: called at that moment, for each operator, while no actor can complete a tick. If it
            raises, nothing is captured
        """
        graph = self._graph
        continued = {} if whole else self._saved
        installed = notes(graph)
        empty: set[int] = set()

        def functions(number: int) -> list[bytes]:
            check()
            if is_empty_actor(installed.get(number)):
                empty.add(number)
            return [fold.save(whole=number not in continued) for fold in folds_of(graph, number)]

        rows = checkpoint_rows(graph, functions, set(continued))
        self._saved = {}
        states: dict[str, bytes | Increment] = {}
        self.empty_actors = []
        for name, (number, _, parts) in zip(numbered(row[1] for row in rows), rows, strict=True):
            if number in empty:
                self.empty_actors.append(name)
            if (saved := continued.get(number)) is None:
                if any(parts):
                    states[name] = whole_layer(parts, wiring_of(graph, number, installed.get(number)))
                    self._settle(number, name, [])
            elif saved.name == name:
                states[name] = _increment(parts, saved.last)
                self._settle(number, name, parts)
            else:
                # An operator with the same name was closed, and this one has taken its place.
                return self.capture(whole=True, check=check)
        return states

    def _settle(self, number: int, name: str, last: list[bytes]) -> None:
        settle_operator(self._graph, number)
        for fold in folds_of(self._graph, number):
            fold.settle()
        self._saved[number] = _Saved(name, last)


def _increment(parts: list[bytes], last: list[bytes]) -> Increment:
    """A layer that equals the one before it would change nothing, so it is omitted."""
    if last:
        parts = [b"" if part == before else part for part, before in zip(parts, last, strict=True)]
    return Increment(as_layer(STATE_PARTS.encode(parts)) if any(parts) else b"")
