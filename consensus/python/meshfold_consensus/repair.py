"""Repairs the log of a stopped voter: when its end is damaged,
or a majority of the voters is lost for good.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from meshfold_consensus.key_values import KeyValues
from meshfold_consensus.log_store import LogStore, Owner
from meshfold_consensus.raft_disk import pack, replay, unpack
from meshfold_native import raft_members

__all__ = ("discard_damage", "read_replica", "write_group")


def _open(directory: Path, node: int) -> contextlib.closing[LogStore]:
    owner = Owner(node, None, "{:016x}".format)
    return contextlib.closing(LogStore(directory, owner=owner))


def read_replica(directory: Path, node: int) -> tuple[KeyValues, int]:
    """Return the state and the term of a stopped Raft voter.

    Entries that may not have been committed are included.

    :raises ConfigError: if the folder cannot be used, belongs to another voter, or is open in another process
    :raises StoreDamaged: if acknowledged entries are damaged
    """
    with _open(directory, node) as store:
        return replay(store), store.hard.term


def write_group(directory: Path, node: int, state: KeyValues, term: int) -> None:
    """Replace the Raft log in `directory` by that of a group with this state, whose only voter is `node`.

    Atomic and durable.

    :raises ConfigError, StoreDamaged: as `read_replica`
    :raises OSError: if it cannot be written
    """
    with _open(directory, node) as store:
        store.replace(pack(max(state.applied, 1), term, raft_members([node]), state.dump(term).state), [])
        store.mark_alone()


def discard_damage(directory: Path, last_kept: int) -> tuple[KeyValues, int]:
    """Discard the entries of a single voter after an index. Return the state that is left, and the term.

    The discarded indexes are never used again. Entries that the snapshot has replaced cannot be discarded.

    :raises ConfigError: if other voters rely on the log,
        or the folder cannot be used or is open in another process
    :raises StoreDamaged: if there is damage at or before that index
    :raises OSError: if the repaired log cannot be written
    """
    with contextlib.closing(LogStore(directory, recover_to=last_kept)) as store:
        assert store.snapshot is not None
        members, _ = unpack(store.snapshot)
        state = replay(store)
        snapshot = store.finish_recovery(pack(0, 0, members, state.dump(0).state).state)
        state.apply(snapshot.index, None)
        return state, snapshot.term
