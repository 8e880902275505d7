"""Offline repair of a stopped voter's log.

These functions handle two disasters: a log whose tail is damaged, and the permanent loss of a majority of the
voters.
"""

import contextlib
from pathlib import Path

from meshfold_consensus.disk import Disk, OsDisk
from meshfold_consensus.key_value_store import KeyValueStore
from meshfold_consensus.log_store import LogStore, Owner
from meshfold_consensus.raft_disk import pack, replay
from meshfold_native import raft_members

__all__ = ("discard_damage", "read_replica", "write_group")


def _open(directory: Path, node: int) -> contextlib.closing[LogStore]:
    owner = Owner(node, None, "{:016x}".format)
    return contextlib.closing(LogStore(directory, OsDisk(directory, owner.names(node)), owner=owner))


def read_replica(directory: Path, node: int) -> tuple[KeyValueStore, int]:
    """Return the state and the term of a stopped Raft voter.

    Entries that may not have been committed are included.

    :raises ConfigError: if the folder cannot be used, belongs to another voter, or is open in another process
    :raises StoreDamaged: if acknowledged entries are damaged
    """
    with _open(directory, node) as store:
        return replay(store), store.hard.term


def write_group(directory: Path, node: int, state: KeyValueStore, term: int) -> None:
    """Replace the Raft log in `directory` by that of a group with this state, whose only voter is `node`.

    Atomic and durable.

    :raises ConfigError, StoreDamaged: as `read_replica`
    :raises OSError: if it cannot be written
    """
    with _open(directory, node) as store:
        store.replace(pack(max(state.applied, 1), term, raft_members([node]), state.dump(term).state), [])
        store.mark_alone()


def discard_damage(directory: Path, offset: int, *, disk: Disk | None = None) -> tuple[KeyValueStore, int]:
    """Discard the log of a single voter from a byte offset on. Return the state that is left, and the term.

    The discarded indexes are never used again.

    :param disk: the disk to use; None uses the file system
    :raises ConfigError: if other voters rely on the log,
        or the folder cannot be used or is open in another process
    :raises StoreDamaged: if there is damage before the offset
    """
    store = LogStore(directory, disk or OsDisk(directory, "recover"), recover_to=offset)
    with contextlib.closing(store):
        return replay(store), store.hard.term
