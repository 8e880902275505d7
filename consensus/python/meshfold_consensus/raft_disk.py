"""Persistence for the Raft state machine, on top of a `LogStore`.

A voter's snapshot contains the group's members as well as the control state. Its layout, with sizes in bytes:

    length of the members 4 | members | control state
"""

import struct
from collections.abc import Sequence

from meshfold_consensus.commands import Command
from meshfold_consensus.key_value_store import KeyValueStore
from meshfold_consensus.log_store import LogStore
from meshfold_consensus.timing import RaftTiming
from meshfold_consensus.wal import Entry, Kind, Snapshot
from meshfold_native import Raft, RaftReady, raft_members

__all__ = ("open_raft", "pack", "persist", "replay", "unpack")


def pack(index: int, term: int, members: bytes, state: bytes) -> Snapshot:
    """Build the snapshot that is written to disk."""
    return Snapshot(index, term, struct.pack(">I", len(members)) + members + state)


def unpack(snapshot: Snapshot) -> tuple[bytes, Snapshot]:
    """Return the members, and a snapshot that contains only the control state."""
    (length,) = struct.unpack_from(">I", snapshot.state)
    members = snapshot.state[4 : 4 + length]
    state = snapshot.state[4 + length :]
    return members, Snapshot(snapshot.index, snapshot.term, state)


def replay(store: LogStore) -> KeyValueStore:
    """Return the state that results from everything on disk, also from entries that may not be committed."""
    state = KeyValueStore()
    if store.snapshot is not None:
        state.load(unpack(store.snapshot)[1])
    for entry in store.entries:
        state.apply(entry.index, Command.decode(entry.data) if entry.kind == Kind.COMMAND else None)
    return state


def _close_gap(store: LogStore) -> None:
    """Replace a log in which a recovery has skipped indexes by a snapshot, because Raft allows no gaps.

    Only a single voter can be recovered, so all its entries are committed.
    """
    if store.snapshot is not None and any(entry.kind == Kind.SKIP for entry in store.entries):
        members, _ = unpack(store.snapshot)
        last = store.entries[-1]
        store.replace(pack(last.index, last.term, members, replay(store).dump(last.term).state), [])


def open_raft(
    store: LogStore, node: int, founders: Sequence[int] | None, timing: RaftTiming, seed: int
) -> Raft:
    """Create the state machine from what is on disk.

    If the log of a founder is empty, write the first entry of the group.

    :raises OSError: if the first entry cannot be written
    """
    if founders is not None and len(founders) > 1:
        store.mark_shared()
    if founders is not None and store.snapshot is None and not store.entries:
        # Entry 1 contains the founders. Nodes that join later receive it in a snapshot.
        store.replace(pack(1, 1, raft_members(founders), KeyValueStore().dump(1).state), [])
    _close_gap(store)
    base = None
    if store.snapshot is not None:
        members, state = unpack(store.snapshot)
        base = (state.index, state.term, members, state.state)
    return Raft(
        id=node,
        election_ticks=timing.election_ticks,
        heartbeat_ticks=1,
        seed=seed,
        hard_state=(store.hard.term, store.hard.vote),
        snapshot=base,
        entries=[(entry.index, entry.term, int(entry.kind), entry.data) for entry in store.entries],
    )


def persist(store: LogStore, ready: RaftReady) -> None:
    """Write the entries, snapshot and vote of `ready` to disk. Call this before sending its messages.

    :raises OSError: if writing failed; the messages must not be sent then
    """
    entries = [Entry(index, term, Kind(kind), data) for index, term, kind, data in ready.entries]
    if ready.snapshot is not None or any(entry.kind == Kind.MEMBERS for entry in entries):
        store.mark_shared()
    if ready.snapshot is not None:
        store.replace(pack(*ready.snapshot), entries)
    elif entries:
        if entries[0].index <= store.last_index:
            store.truncate_from(entries[0].index)
        store.append(entries)
    if ready.hard_state is not None:
        store.save_vote(*ready.hard_state)
