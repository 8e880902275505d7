"""Grants for earlier epochs include exactly the keys of the range that they name."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from hostile import VARIANTS, refused_as
from meshfold.core.errors import FrameRejected, KeyMissing
from meshfold.core.model.registry import Action
from meshfold.security import Capability, Raise
from meshfold.security.caveat import Caveat, CaveatKind
from meshfold.security.epochs import OVERLAP_MS
from meshfold.security.key_tree import path_of
from meshfold.security.past_keys import PAST_MAX, past_slots
from parties import SECRET, Mesh, Party

READING = Action.META_READ | Action.PAYLOAD_OPEN
ROUNDS = 6


def replaying(first: int, last: int, pattern: str = SECRET.text, actions: Action = READING) -> Capability:
    """Return a capability to read events of these policy epochs."""
    return Capability(actions | Action.REPLAY_READ, pattern, (Caveat(CaveatKind.EPOCHS, (first, last)),))


class Past:
    """A mesh with a key rotation in each of the policy epochs 0 to 6, and a frame of each epoch."""

    def __init__(self) -> None:
        self.mesh = Mesh()
        self.raises: list[Raise] = []
        self.frames = [self.mesh.edge.seal()]
        for epoch in range(1, ROUNDS + 1):
            self.rotate(SECRET.tokens, epoch)
            self.frames.append(self.mesh.edge.seal())

    def rotate(self, path: tuple[str, ...], policy_epoch: int) -> None:
        """Rotate the key of a node in a policy epoch, and remove the rotation from the record when no live frame can need it."""
        mesh = self.mesh
        node, vector = mesh.epochs.next_of(path)
        if not node and not mesh.tree.store.has_root(vector[0]):
            mesh.tree.store.draw_roots(vector[0])
        kc = mesh.tree.commitments(node, vector)
        one = Raise(node, vector[-1], mesh.clock.ms, policy_epoch, kc, above=vector[:-1])
        self.raises.append(one)
        mesh.epochs = mesh.epochs.with_raise(one, mesh.clock.ms)
        for party in (mesh.edge, mesh.hub):
            party.keyring.set_epochs(mesh.epochs, 1, mesh.clock.ms)
            party.fetch_keys()
        mesh.clock.ms += 3 * OVERLAP_MS

    def reader(self, *capabilities: Capability) -> Party:
        """Return a node that joins late, with a grant for earlier epochs."""
        party = Party(self.mesh, f"reader-{random.randrange(2**32)}")
        party.keyring.set_epochs(self.mesh.epochs, 1, self.mesh.clock.ms)
        party.grants.append(self.mesh.grant(party, *capabilities))
        packet = self.mesh.tree.packet(
            self.mesh.voter.keys,
            self.mesh.voter.identity,
            party.identity,
            party.grants,
            hlc=self.mesh.clock.ms << 16,
            epochs=self.mesh.epochs,
            past=self.raises,
        )
        party.keyring.install(packet, self.mesh.voters)
        return party

    def opened(self, party: Party) -> list[int]:
        """Return which of the frames the node can open."""
        found = []
        for number, frame in enumerate(self.frames):
            before = party.opener.counters()
            state = party.opener.fingerprint()
            try:
                got = party.opener.open_recorded("d", SECRET, frame.whole())
            except FrameRejected as error:
                assert error.reason == "epoch", error
                assert party.opener.counters().get("epoch", 0) == before.get("epoch", 0) + 1
                assert party.opener.fingerprint() == state
                continue
            assert (got.meta, got.payload) == (b"the metadata", b"the payload")
            found.append(number)
        return found


@pytest.mark.covers("HG21")
def test_replay_read_opens_its_range_of_epochs_and_nothing_else() -> None:
    past = Past()
    rng = random.Random(seed := random.randrange(2**32))
    ranges = [(first, last) for first in range(ROUNDS + 2) for last in range(first, ROUNDS + 2)]
    while len(ranges) < VARIANTS:
        first = rng.randrange(2**31)
        ranges.append((first, first + rng.randrange(2**31)))
    for first, last in ranges:
        # The present comes with PAYLOAD_OPEN, whatever the range of the past is.
        wanted = sorted({one for one in range(ROUNDS + 1) if first <= one <= last} | {ROUNDS})
        assert past.opened(past.reader(replaying(first, last))) == wanted, f"{first}..{last}, seed {seed}"


def test_without_a_range_or_without_the_right_to_open_there_is_no_key() -> None:
    past = Past()
    endless = Capability(READING | Action.REPLAY_READ, SECRET.text)
    assert past.opened(past.reader(endless)) == [ROUNDS]
    assert past.opened(past.reader(Capability(READING, SECRET.text))) == [ROUNDS]
    blind = past.reader(replaying(0, ROUNDS, actions=Action(0)))
    assert blind.keyring.held_of_the_past() == []
    meta = past.reader(replaying(0, ROUNDS, actions=Action.META_READ))
    assert {key_class for key_class, _, _ in meta.keyring.held_of_the_past()} == {"m"}
    assert past.opened(meta) == []
    assert meta.opener.open_recorded("m", SECRET, past.frames[2].meta_only()).meta == b"the metadata"


@pytest.mark.parametrize("read", [">", "read.logical.edge.>", SECRET.text])
@pytest.mark.parametrize("replay", [">", "read.logical.edge.>", SECRET.text])
def test_earlier_keys_are_for_what_a_node_may_both_read_and_replay(read: str, replay: str) -> None:
    past = Past()
    past.rotate((), ROUNDS + 1)
    party = past.reader(Capability(READING, read), replaying(0, ROUNDS, replay, Action(0)))
    assert past.opened(party) == list(range(ROUNDS + 1))
    narrower = max(path_of(read), path_of(replay), key=len)
    assert {path for _, path, _ in party.keyring.held_of_the_past()} == {narrower}
    part = past.reader(Capability(READING, read), replaying(2, 3, replay, Action(0)))
    assert past.opened(part) == [2, 3]


def test_a_node_that_may_read_one_route_and_replay_another_gets_no_earlier_keys() -> None:
    past = Past()
    grant = past.mesh.grant(
        past.mesh.outsider,
        Capability(READING, SECRET.text),
        replaying(0, ROUNDS, "read.logical.hub.>", Action(0)),
    )
    assert past_slots([grant], past.raises) == []


def test_each_class_of_earlier_keys_is_given_once_and_only_as_wide_as_its_right() -> None:
    past = Past()
    grant = past.mesh.grant(
        past.mesh.outsider,
        Capability(READING, SECRET.text),
        Capability(Action.META_READ, "read.logical.edge.>"),
        replaying(0, ROUNDS, ">", Action(0)),
    )
    given = {(slot.key_class, slot.path) for slot in past_slots([grant], past.raises)}
    assert given == {("m", SECRET.tokens[:3]), ("d", SECRET.tokens)}


@pytest.mark.parametrize("limited", ["read", "replay"])
def test_a_grant_for_events_since_a_time_gets_no_key_that_began_before(limited: str) -> None:
    past = Past()
    since = (Caveat(CaveatKind.SINCE_MS, (past.raises[3].activate_ms,)),)
    read = Capability(READING, SECRET.text, since if limited == "read" else ())
    replay = replaying(0, ROUNDS, ">", Action(0))
    if limited == "replay":
        replay = replace(replay, caveats=replay.caveats + since)
    assert past.opened(past.reader(read, replay)) == [4, 5, 6]


def test_a_live_frame_of_an_old_epoch_stays_refused_for_whoever_may_replay_it() -> None:
    past = Past()
    party = past.reader(replaying(0, ROUNDS))
    for frame in past.frames[:-1]:
        with pytest.raises(KeyMissing):
            party.keyring.key_at("d", SECRET, (0,) * 7)
        raw = frame.whole()
        # It is too old, and its epoch is over; either would do.
        found = refused_as(lambda raw=raw: party.opener.open_events("d", SECRET, raw))  # type: ignore[misc]
        assert found in ("age", "epoch")
    assert party.opener.counters().keys() <= {"age", "epoch"}


def test_an_old_epoch_that_goes_on_beyond_the_range_below_a_node_is_not_given() -> None:
    """Its key could also open later events, so only keys of nodes below it are included."""
    past = Past()
    party = past.reader(replaying(0, 3, "read.logical.edge.>"))
    held = party.keyring.held_of_the_past()
    assert {(path, vector[-1]) for _, path, vector in held} == {(SECRET.tokens, epoch) for epoch in range(4)}
    past.rotate(SECRET.tokens[:3], ROUNDS + 1)
    # The node's own first epoch is over, and everything that began below it lies in the range.
    whole = past.reader(replaying(0, ROUNDS, "read.logical.edge.>"))
    assert {path for _, path, _ in whole.keyring.held_of_the_past()} == {SECRET.tokens[:3]}
    assert past.opened(whole) == list(range(ROUNDS + 1))
    part = past.reader(replaying(0, 3, "read.logical.edge.>"))
    assert past.opened(part) == [0, 1, 2, 3]


def test_what_is_taken_back_is_gone_with_the_next_packet() -> None:
    past = Past()
    party = past.reader(replaying(1, ROUNDS))
    assert len(past.opened(party)) == ROUNDS
    party.fetch_keys()
    assert past.opened(party) == [ROUNDS]
    again = past.reader(replaying(0, ROUNDS))
    assert len(past.opened(again)) == ROUNDS + 1
    again.keyring.forget_past()
    assert past.opened(again) == [ROUNDS]


def test_the_key_of_recorded_frames_is_derived_once(monkeypatch: pytest.MonkeyPatch) -> None:
    past = Past()
    party = past.reader(replaying(0, ROUNDS))
    opened = past.opened(party)
    monkeypatch.delattr("meshfold.security.keyring.derive")
    assert past.opened(party) == opened


def test_a_recorded_frame_is_still_checked() -> None:
    past = Past()
    party = past.reader(replaying(0, ROUNDS))
    raw = past.frames[1].whole()
    for place in range(len(raw)):
        altered = raw[:place] + bytes([raw[place] ^ 1]) + raw[place + 1 :]
        assert refused_as(lambda raw=altered: party.opener.open_recorded("d", SECRET, raw))  # type: ignore[misc]
    assert party.opener.open_recorded("d", SECRET, raw).payload == b"the payload"
    # As often as it likes: nothing is delivered by it.
    assert party.opener.open_recorded("d", SECRET, raw).payload == b"the payload"


def test_a_grant_of_too_many_old_keys_gives_the_newest() -> None:
    past = Past()
    many = [Raise(SECRET.tokens, number, number, 1, above=(0,) * 6) for number in range(1, 2_000)]
    grant = past.mesh.grant(past.mesh.outsider, replaying(0, 1))
    slots = past_slots([grant], many)
    assert len(slots) == PAST_MAX
    assert {slot.vector[-1] for slot in slots} == set(range(2_000 - PAST_MAX // 2, 2_000))
