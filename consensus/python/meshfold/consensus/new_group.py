"""Begins a Raft group of one voter from an existing state: when a single voter gets company, or a majority is lost for good."""

from __future__ import annotations

import contextlib
from pathlib import Path

from meshfold._native import raft_members
from meshfold.consensus.commands import Command
from meshfold.consensus.disk import OsDisk
from meshfold.consensus.key_values import KeyValues
from meshfold.consensus.log_store import LogStore, Owner
from meshfold.consensus.raft_disk import pack, unpack
from meshfold.consensus.wal import Kind

__all__ = ("read_replica", "write_group")


def _open(directory: Path, node: int) -> contextlib.closing[LogStore]:
    owner = Owner(node, None, "{:016x}".format)
    return contextlib.closing(LogStore(directory, OsDisk(directory, owner.names(node)), owner=owner))


def read_replica(directory: Path, node: int) -> tuple[KeyValues, int]:
    """Return the state and the term of a stopped Raft voter. Entries that may not have been committed are included.

    :raises ConfigError: if the folder cannot be used, belongs to another voter, or is open in another process
    :raises StoreDamaged: if acknowledged entries are damaged
    """
    state = KeyValues()
    with _open(directory, node) as store:
        if store.snapshot is not None:
            state.load(unpack(store.snapshot)[1])
        for entry in store.entries:
            state.apply(entry.index, Command.decode(entry.data) if entry.kind == Kind.COMMAND else None)
        return state, store.hard.term


def write_group(directory: Path, node: int, state: KeyValues, term: int) -> None:
    """Replace the Raft log in `directory` by that of a group with this state, whose only voter is `node`. Atomic and durable.

    :raises ConfigError, StoreDamaged: as `read_replica`
    :raises OSError: if it cannot be written
    """
    with _open(directory, node) as store:
        store.replace(pack(max(state.applied, 1), term, raft_members([node]), state.dump(term).state), [])
