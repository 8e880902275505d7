"""Incremental checkpoints, whose cost is proportional to what has changed.

An operator's saved state consists of **layers** (`layers.py`). An **increment** is a layer that is appended
to the previously saved state.

Invariants:

- All layers of a state have the same stages, routes and schemas. If any of these changes, a full state is
  saved.
- Every result of `capture` must be stored, unless `forget` is called.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from meshfold_core.operators.graph_state import (
    STATE_PARTS,
    first_layer,
    is_empty_actor,
    named_operators,
    numbered,
    restore_layers,
    wiring_of,
)
from meshfold_core.operators.layers import Piece, Rewrite, as_layer
from meshfold_core.operators.operator import folds_of
from meshfold_native import checkpoint_rows, notes, rewrite_operator, save_operator, settle_operator

if TYPE_CHECKING:
    from meshfold_native import GraphBase

__all__ = ("Increment", "StateChanges")

#: Of a larger layer, only a digest stays in memory until the next checkpoint.
KEPT_BYTES_MAX: Final = 256 * 1024


class Increment(NamedTuple):
    """Bytes to append to a saved state. They are empty if it has not changed."""

    data: bytes
    #: the size that the state would have if it were written whole, if that is known
    size_bytes: int | None = None


class _Saved(NamedTuple):
    """What is known of the saved state of an operator."""

    name: str
    #: the fingerprint of the last layer of changes of each stage and function, if there is one
    last: Sequence[bytes] = ()
    #: a whole state that has yet to replace the saved one
    replacement: bytes = b""


class StateChanges:
    """The operators of a graph whose state is saved. A graph may have only one of these."""

    def __init__(self, graph: GraphBase) -> None:
        self._graph = graph
        #: by the number of the operator
        self._saved: dict[int, _Saved] = {}
        #: the names of the actors whose state was empty at the last `capture`
        self.empty_actors: list[str] = []

    def restore(self, name: str, state: Sequence[Piece]) -> bool:
        """Restore an operator, or return False if none has this name.

        Raises the same errors as `restore_state`.
        """
        graph = self._graph
        if (info := named_operators(graph).get(name)) is None:
            return False
        has_same_wiring = restore_layers(graph, name, info.id, state)
        self._settle(info.id, is_whole=True)
        replacement = b""
        if not has_same_wiring:
            # That takes as long as the restore, so it must not be left to a checkpoint.
            parts = [*save_operator(graph, info.id), *(fold.save() for fold in folds_of(graph, info.id))]
            if not any(parts):
                return True
            replacement = first_layer(parts, wiring_of(graph, info.id, notes(graph).get(info.id)))
        self._saved[info.id] = _Saved(name, replacement=replacement)
        return True

    def forget(self) -> None:
        """Have the next `capture` return no increments."""
        self._saved = {}

    def capture(self, rewrite: Rewrite, check: Callable[[], object] = int) -> dict[str, bytes | Increment]:
        """Return the state of each operator that has one, or what to append to it.

        Raises the same errors as `capture_state`.

        :param check: called at that moment, for each operator, while no actor can complete a tick. If it
            raises, nothing is captured
        """
        graph = self._graph
        continued = self._saved
        installed = notes(graph)
        empty: set[int] = set()

        def functions(number: int) -> list[bytes]:
            check()
            if is_empty_actor(installed.get(number)):
                empty.add(number)
            return [fold.save(whole=number not in continued) for fold in folds_of(graph, number)]

        for number in continued if rewrite.round != "none" else ():
            self._rewrite(number, rewrite)
        rows = checkpoint_rows(graph, functions, set(continued))
        self._saved = {}
        states: dict[str, bytes | Increment] = {}
        self.empty_actors = []
        for name, (number, _, parts) in zip(numbered(row[1] for row in rows), rows, strict=True):
            if number in empty:
                self.empty_actors.append(name)
            saved = continued.get(number)
            if saved is not None and saved.name != name:
                # An operator with the same name was closed, and this one has taken its place.
                self.forget()
                return self.capture(rewrite, check)
            if saved is None and not any(parts):
                continue
            fingerprints = () if saved is None else [_fingerprint(part) for part in parts]
            if saved is None or rewrite.begins:
                layer = first_layer(parts, wiring_of(graph, number, installed.get(number)))
            else:
                layer = _changed_parts(parts, fingerprints, saved.last)
            size_bytes = self._settle(number, is_whole=False)
            if saved is None or saved.replacement:
                states[name] = layer if saved is None else saved.replacement + layer
            else:
                states[name] = Increment(layer, size_bytes)
            self._saved[number] = _Saved(name, fingerprints)
        return states

    def _rewrite(self, number: int, rewrite: Rewrite) -> None:
        before_bytes = rewrite.left_bytes
        left_bytes, is_finished = rewrite_operator(self._graph, number, rewrite.begins, before_bytes)
        rewrite.spent_bytes += before_bytes - left_bytes
        rewrite.has_keys_left |= not is_finished
        for fold in folds_of(self._graph, number):
            fold.rewrite(rewrite)

    def _settle(self, number: int, *, is_whole: bool) -> int:
        folds_bytes = sum(fold.settle() for fold in folds_of(self._graph, number))
        return settle_operator(self._graph, number, is_whole) + folds_bytes


def _fingerprint(part: bytes) -> bytes:
    """Return what is kept of a part to recognize it."""
    return part if len(part) <= KEPT_BYTES_MAX else hashlib.sha256(part).digest()


def _changed_parts(parts: list[bytes], fingerprints: Sequence[bytes], last: Sequence[bytes]) -> bytes:
    """Return the next layer. A part that equals the one before it would change nothing, so it is omitted."""
    if last:
        parts = [
            b"" if now == before else part
            for part, now, before in zip(parts, fingerprints, last, strict=True)
        ]
    return as_layer(STATE_PARTS.encode(parts)) if any(parts) else b""
