"""Checkpoints: save and restore the state of all operators of a graph."""

from typing import TYPE_CHECKING, Final

import msgspec

from meshfold_core.errors import StoreDamaged
from meshfold_core.formats import Format
from meshfold_core.operators.graph_state import capture_state, restore_state
from meshfold_core.record_codec import Codec

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.stores.keyspace import Keyspace

__all__ = ("restore_checkpoint", "save_checkpoint")

_CHECKPOINT: Final = Codec("graph.checkpoint", tuple[int, list[tuple[str, bytes]]])


def save_checkpoint(graph: Kernel, store: Keyspace) -> int:
    """Save the state of all operators, as of one moment, under the name of the graph.

    Return the number of operators with state. Operators with equal names are told apart by the order in which
    they were installed.

    When this returns, the checkpoint is on disk.

    :raises WiringError: if the state of an operator cannot be saved, or inside an observer;
        nothing was written
    :raises StoreUnavailable: if it cannot be written; the previous checkpoint still exists
    """
    rows = list(capture_state(graph).items())
    store.put(("checkpoint", graph.name), _CHECKPOINT.encode((Format.CHECKPOINT.version, rows)))
    return len(rows)


def restore_checkpoint(graph: Kernel, store: Keyspace) -> list[str]:
    """Restore the state of all operators by their names.

    Return the names in the checkpoint that are not installed.

    Install the operators first, then restore, then publish.
    Without a checkpoint this does nothing and returns an empty list.

    :raises WiringError: if a saved state does not fit the operator with its name;
        the operators before it are restored
    :raises SchemaMismatch, DecodeError: if its values cannot be converted to the current schemas
    :raises StoreDamaged: if the stored data is not a checkpoint
    :raises UnsupportedFormat: if a newer version has written it
    """
    data = store.get(("checkpoint", graph.name))
    if data is None:
        return []
    Format.CHECKPOINT.check_record(data, store.path)
    try:
        version, rows = _CHECKPOINT.decode(data)
    except msgspec.MsgspecError:
        version = 0
        rows = []
    if version != Format.CHECKPOINT.version:
        raise StoreDamaged(
            "the stored data is not a checkpoint", fix="start without it", path=str(store.path), offset=0
        )
    return restore_state(graph, dict(rows))
