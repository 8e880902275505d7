"""A voter never votes twice in a term, even if its disk is damaged or a write was interrupted."""

from __future__ import annotations

import contextlib
import random
from pathlib import Path

import pytest

from consensus.tests.disks import FaultyDisk, PowerCut, flipped, read_files, write_files
from meshfold.core.errors import StoreDamaged
from meshfold_consensus.log_store import LogStore, Owner
from meshfold_consensus.raft_disk import open_raft, persist
from meshfold_consensus.timing import RaftTiming
from meshfold_native import Raft

FOUNDERS = (1, 2, 3)


class Voter:
    """Voter 3 without a network and a clock. The test sends it requests for votes and entries of a leader."""

    def __init__(self, folder: Path) -> None:
        self.store = LogStore(folder, owner=Owner(3, FOUNDERS, str))
        try:
            self.raft: Raft = open_raft(self.store, 3, FOUNDERS, RaftTiming(), 1)
        except PowerCut:
            self.store.close()
            raise
        #: what it said
        self.said: list[bytes] = []

    def close(self) -> None:
        """Close its log."""
        self.store.close()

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


@pytest.mark.parametrize("crashed", [False, True], ids=["closed", "crashed"])
@pytest.mark.covers("HF3")
def test_a_flipped_bit_undoes_no_vote_and_no_entry(tmp_path: Path, crashed: bool) -> None:
    with contextlib.closing(Voter(tmp_path)) as voter:
        assert voter.votes(1, term=5)
        voter.follow(1, term=5, count=40)
        assert voter.votes(1, term=9)
        running = read_files(tmp_path)
    refused = []
    for files in flipped(running if crashed else read_files(tmp_path), samples=100):
        try:
            again = Voter(write_files(tmp_path, files))
        except StoreDamaged:
            refused.append(True)
            continue
        refused.append(False)
        with contextlib.closing(again):
            assert not again.votes(2, term=9)
            assert (again.store.snapshot, again.store.entries) == (voter.store.snapshot, voter.store.entries)
    assert any(refused) and not all(refused)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.covers("HF9")
def test_power_cuts_undo_no_vote_and_no_entry_that_was_promised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    disk = FaultyDisk(tmp_path, monkeypatch)
    voted: dict[int, int] = {}
    term = 1
    promised = 1
    for _ in range(12):
        disk.cut_power_after(rng.randint(1, rng.choice((5, 30))))
        with contextlib.suppress(PowerCut), contextlib.closing(Voter(tmp_path)) as voter:
            assert voter.raft.last_index >= promised, f"seed {seed}: lost entries"
            while True:
                term += rng.randint(0, 1)
                candidate = rng.choice((1, 2))
                if voter.votes(candidate, term):
                    assert voted.setdefault(term, candidate) == candidate, f"seed {seed}: two votes in {term}"
                if voted.get(term) == candidate:
                    voter.follow(candidate, term, rng.randint(1, 3))
                    promised = voter.raft.last_index
        disk.crash(rng)
