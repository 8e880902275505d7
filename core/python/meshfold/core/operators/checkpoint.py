"""Checkpoints: save and restore the state of all operators of a graph."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec
from meshfold._native import checkpoint_rows, operators
from meshfold.core.errors import StoreDamaged, WiringError
from meshfold.core.operators.operator import folds_of, restore_operator

if TYPE_CHECKING:
    from meshfold.core.kernel.kernel import Kernel
    from meshfold.core.stores.keyspace import Keyspace

__all__ = ("dump_operators", "load_operators", "restore_checkpoint", "save_checkpoint")

_VERSION: Final = 1


def save_checkpoint(graph: Kernel, store: Keyspace) -> int:
    """Save the state of all operators, as of one moment, under the name of the graph.

    Return the number of operators with state.

    When this returns, the checkpoint is on the disk.

    :raises WiringError: if the state of an operator cannot be saved, if two operators have the same name, or inside an
        observer; nothing was written
    :raises StoreUnavailable: if it cannot be written; the previous checkpoint still exists
    """
    rows = list(dump_operators(graph).items())
    store.put(("checkpoint", graph.name), msgspec.msgpack.encode((_VERSION, rows)))
    return len(rows)


def dump_operators(graph: Kernel, meanwhile: Callable[[], object] = int) -> dict[str, list[bytes]]:
    """Return the state of all operators by name, as of one moment. Raises `WiringError` as `save_checkpoint`.

    :param meanwhile: called once at that moment, when no thread can make an operator emit
    """
    once = functools.cache(meanwhile)

    def functions(number: int) -> list[bytes]:
        once()
        return [fold.save() for fold in folds_of(graph, number)]

    by_name: dict[str, list[bytes]] = {}
    for name, states in checkpoint_rows(graph, functions):
        if any(states) and by_name.setdefault(name, states) is not states:
            raise WiringError(
                f"two operators are named {name}", fix="give each operator its own name", item=name
            )
    once()
    return by_name


def restore_checkpoint(graph: Kernel, store: Keyspace) -> list[str]:
    """Restore the state of all operators by their names. Return the names in the checkpoint that are not installed.

    Install the operators first, then restore, then publish. Without a checkpoint this does nothing and returns an empty list.

    :raises WiringError: if a saved state does not fit the operator with its name; the operators before it are restored
    :raises StoreDamaged: if the stored data is not a checkpoint
    """
    data = store.get(("checkpoint", graph.name))
    if data is None:
        return []
    try:
        version, rows = msgspec.msgpack.decode(data, type=tuple[int, list[tuple[str, list[bytes]]]])
    except msgspec.MsgspecError:
        version = 0
        rows = []
    if version != _VERSION:
        raise StoreDamaged(
            "the stored data is not a checkpoint", fix="start without it", path=str(store.path), offset=0
        )
    return load_operators(graph, dict(rows))


def load_operators(graph: Kernel, saved: Mapping[str, list[bytes]]) -> list[str]:
    """Restore what `dump_operators` returned. Returns and raises `WiringError` as `restore_checkpoint`."""
    installed = {info.name: info.id for info in operators(graph)}
    for name, states in saved.items():
        if name in installed:
            restore_operator(graph, installed[name], states)
    return [name for name in saved if name not in installed]
