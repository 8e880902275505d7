"""A voter never votes twice in a term, even if its disk is damaged or a write was interrupted."""

import errno
import os
import random
from pathlib import Path

import pytest

from consensus.tests.disks import PowerCut, SimDisk
from meshfold.core.errors import StoreDamaged
from meshfold_consensus.log_store import LogStore, Owner
from meshfold_consensus.raft_disk import open_raft, persist
from meshfold_consensus.timing import RaftTiming
from meshfold_consensus.wal import Entry, Kind
from meshfold_native import Raft

FOUNDERS = (1, 2, 3)


class Voter:
    """Voter 3 without a network and a clock. The test sends it requests for votes and entries of a leader."""

    def __init__(self, disk: SimDisk) -> None:
        self.store = LogStore(Path("control"), disk, owner=Owner(3, FOUNDERS, str))
        self.raft: Raft = open_raft(self.store, 3, FOUNDERS, RaftTiming(), 1)
        #: what it said
        self.said: list[bytes] = []

    def take(self, kind: int, sender: int, term: int, body: bytes) -> None:
        """Process a message, and do what the state machine asks for."""
        numbers = b"".join(number.to_bytes(8, "big") for number in (sender, 3, term))
        assert self.raft.step(bytes([kind]) + numbers + body, sender) is None
        while (ready := self.raft.ready()) is not None:
            persist(self.store, ready)
            self.said += [data for _, data in ready.messages]
            if ready.entries:
                self.raft.persisted(*ready.entries[-1][:2])

    def votes(self, candidate: int, term: int) -> bool:
        """Ask for its vote as a candidate with a newer log, during a transfer of the leadership."""
        self.said.clear()
        self.take(3, candidate, term, (1 << 20).to_bytes(8, "big") * 2 + b"\1")
        return any(data[0] == 4 and data[17:25] == term.to_bytes(8, "big") and data[25] for data in self.said)

    def follow(self, leader: int, term: int, count: int) -> None:
        """Append entries as the leader of this term."""
        last = self.raft.last_index
        before = self.store.entries[-1].term if self.store.entries else 1
        head = b"".join(number.to_bytes(8, "big") for number in (last, before, last, 1))
        entries = b"".join(
            (last + at).to_bytes(8, "big")
            + term.to_bytes(8, "big")
            + b"\0"
            + (5).to_bytes(4, "big")
            + b"value"
            for at in range(1, count + 1)
        )
        self.take(5, leader, term, head + count.to_bytes(4, "big") + entries)


def copy_of(disk: SimDisk, name: str = "", place: int = 0) -> SimDisk:
    """Return a copy of a disk with one flipped bit in a file."""
    copy = SimDisk()
    for each, file in disk.files.items():
        content = bytearray(file.content)
        if each == name:
            content[place] ^= 1 << place % 8
        made = copy.open(each)
        made.content = made.durable = bytes(content)
        made.kept = True
    return copy


def test_a_bit_that_turned_anywhere_undoes_no_vote() -> None:
    disk = SimDisk()
    voter = Voter(disk)
    assert voter.votes(1, term=5)
    voter.follow(1, term=5, count=4)
    assert voter.votes(1, term=9)
    length = len(voter.store.entries)
    tried = refused = 0
    for name, file in disk.files.items():
        for place in range(len(file.content)):
            if not file.content[place] and name == "state" and place % 4096 > 80:
                continue  # never read
            tried += 1
            try:
                again = Voter(copy_of(disk, name, place))
            except StoreDamaged:
                refused += 1
                continue
            assert not again.votes(2, term=9), f"byte {place} of {name}"
            assert len(again.store.entries) == length, f"byte {place} of {name}"
    # A damaged promise is healed from its second copy; damaged entries are not.
    assert 0 < refused < tried


def test_a_lost_state_file_is_damage_and_no_new_beginning() -> None:
    disk = SimDisk()
    assert Voter(disk).votes(1, term=9)
    for content in (b"", bytes(2 * 4096)):
        copy = copy_of(disk)
        copy.files["state"].content = content
        with pytest.raises(StoreDamaged, match="lost or damaged"):
            Voter(copy)


@pytest.mark.slow
@pytest.mark.seeds(range(60))
def test_power_cuts_at_any_operation_undo_no_vote_and_no_entry_that_was_promised(seed: int) -> None:
    rng = random.Random(seed)
    disk = SimDisk()
    voted: dict[int, int] = {}
    term = 1
    promised = 1
    for _ in range(20):
        left = rng.randint(1, 40)

        def cut(kind: str, name: str) -> None:
            nonlocal left
            left -= 1
            if left == 0:
                raise PowerCut(kind)

        disk.on_step = cut
        try:
            voter = Voter(disk)
            assert voter.raft.last_index >= promised, f"seed {seed}: lost entries"
            while True:
                term += rng.randint(0, 1)
                candidate = rng.choice((1, 2))
                if voter.votes(candidate, term):
                    assert voted.setdefault(term, candidate) == candidate, f"seed {seed}: two votes in {term}"
                if voted.get(term) == candidate:
                    voter.follow(candidate, term, rng.randint(1, 3))
                    promised = voter.raft.last_index
        except PowerCut:
            disk.crash(rng)


def test_what_a_failed_sync_left_in_memory_is_written_anew_before_it_counts() -> None:
    """After a failed sync, Linux considers pages written:
    they can be read, but the next sync does not write them.
    """
    disk = SimDisk()
    store = LogStore(Path("control"), disk)
    store.append([Entry(1, 1, Kind.COMMAND, b"kept")])

    def fail(kind: str, name: str) -> None:
        if kind == "sync":
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    disk.on_step = fail
    with pytest.raises(OSError, match="Input/output error"):
        store.append([Entry(2, 1, Kind.COMMAND, b"unknown")])
    assert store.poisoned
    steps: list[tuple[str, str]] = []
    disk.on_step = lambda kind, name: steps.append((kind, name))
    assert LogStore(Path("control"), disk).last_index == 2
    assert steps.index(("write", "log.0")) < steps.index(("sync", "log.0"))
    steps.clear()
    assert LogStore(Path("control"), disk).last_index == 2
    assert ("write", "log.0") not in steps
