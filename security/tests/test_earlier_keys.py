"""A node gets the keys of the epochs since its right began, and earlier ones only with REPLAY_READ."""

import random
from collections.abc import Sequence

import pytest

from meshfold.core import Address
from meshfold.core.errors import KeyMissing
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_security import Header, KeyRotation, Opened
from meshfold_security.caveat import Caveat, CaveatKind
from meshfold_security.earlier_keys import (
    HeldPermission,
    KeyPeriod,
    held_permissions,
    key_period_of,
    may_have,
)
from meshfold_security.epochs import OUTSIDE, OVERLAP_MS, ZERO, unpack_vector
from meshfold_security.stored import stored_address
from security.tests.hostile import VARIANTS, refused_as
from security.tests.parties import SECRET, Mesh, Party

READING = Action.META_READ | Action.PAYLOAD_OPEN
READ = Capability(READING, SECRET.text)
REPLAY = Capability(Action.REPLAY_READ, ">")
ROUNDS = 6
ALL = list(range(ROUNDS + 1))


def since(at_ms: int, actions: Action = Action.REPLAY_READ) -> Capability:
    return Capability(actions, SECRET.text, (Caveat(CaveatKind.SINCE_MS, (at_ms,)),))


class Past:
    """A mesh with a key rotation of the route or above it in each of six rounds,
    and a frame of each epoch.
    """

    def __init__(self) -> None:
        self.mesh = Mesh()
        self.rotations: list[KeyRotation] = []
        self.frames = [self.mesh.edge.seal(stored_address(SECRET))]
        self.live_frames = [self.mesh.edge.seal()]
        for epoch in range(1, ROUNDS + 1):
            self.rotate(SECRET.tokens[: epoch % 3 * 3], epoch)
            self.frames.append(self.mesh.edge.seal(stored_address(SECRET)))
            self.live_frames.append(self.mesh.edge.seal())

    def rotate(self, path: tuple[str, ...], policy_epoch: int) -> None:
        """Rotate the key of a node in a policy epoch,
        and remove the rotation from the record when no live frame can need it.
        """
        mesh = self.mesh
        node, vector = mesh.epochs.next_of(path)
        if not node and not mesh.tree.store.has_root(vector[0]):
            mesh.tree.store.generate_root_keys(vector[0])
        kc = mesh.tree.commitments(node, vector)
        rotation = KeyRotation(node, vector[-1], mesh.clock.ms, policy_epoch, kc, above=vector[:-1])
        self.rotations.append(rotation)
        mesh.epochs = mesh.epochs.with_rotations([rotation], mesh.clock.ms)
        for party in (mesh.edge, mesh.hub):
            party.keyring.set_epochs(mesh.epochs, 1, mesh.clock.ms)
            party.fetch_keys()
        mesh.clock.ms += 3 * OVERLAP_MS

    def reader(self, *capabilities: Capability, held_since_ms: int | None = None) -> Party:
        """Return a node with the earlier keys that it may have. By default it gets its right now."""
        mesh = self.mesh
        party = Party(mesh, f"reader-{random.randrange(2**32)}")
        party.keyring.set_epochs(mesh.epochs, 1, mesh.clock.ms)
        party.grants.append(mesh.grant(party, *capabilities))
        party.fetch_keys()
        held = held_permissions([], [], capabilities, held_since_ms or mesh.clock.ms)
        for frame in self.frames:
            vector = unpack_vector(Header.parse(frame.whole()).key_epochs)
            term = key_period_of(self.rotations, SECRET, vector)
            keys = {
                key_class: mesh.tree.key(key_class, SECRET.tokens, vector)
                for key_class in "md"
                if term is not None and may_have(key_class, SECRET, term, capabilities, held)
            }
            party.keyring.add_past(SECRET, vector, keys)
        return party

    def open(self, party: Party, frame: bytes, *, payloads: bool = True) -> Opened:
        return party.opener.open_stored(SECRET, frame, self.mesh.edge.identity, "sealed", payloads=payloads)

    def opened(self, party: Party) -> list[int]:
        """Return which of the frames the node can open."""
        numbers = []
        for number, frame in enumerate(self.frames):
            state = party.opener.fingerprint()
            try:
                got = self.open(party, frame.whole())
            except KeyMissing:
                assert party.opener.fingerprint() == state
                continue
            assert (got.meta, got.payload) == (b"the metadata", b"the payload")
            numbers.append(number)
        return numbers


@pytest.mark.slow
@pytest.mark.covers("HG21")
def test_a_node_opens_the_epochs_since_its_right_or_its_date_to_replay_and_nothing_else() -> None:
    past = Past()
    rng = random.Random(seed := random.randrange(2**32))
    ends_ms = [rotation.activate_ms for rotation in past.rotations]
    times = [end_ms + near for end_ms in ends_ms for near in (-1, 0, 1)]
    times += [
        rng.randrange(ends_ms[0] - OVERLAP_MS, past.mesh.clock.ms) for _ in range(VARIANTS // 2 - len(times))
    ]
    for at_ms in times:
        wanted = [*(number for number, end_ms in enumerate(ends_ms) if at_ms < end_ms), ROUNDS]
        assert past.opened(past.reader(READ, held_since_ms=at_ms)) == wanted, f"{at_ms}, seed {seed}"
        assert past.opened(past.reader(READ, since(at_ms))) == wanted, f"{at_ms}, seed {seed}"


def test_earlier_keys_are_for_what_a_node_may_both_read_and_replay() -> None:
    past = Past()
    assert past.opened(past.reader(READ, REPLAY)) == ALL
    assert past.opened(past.reader(READ, Capability(Action.REPLAY_READ, "read.logical.hub.>"))) == [ROUNDS]
    assert not past.reader(REPLAY).keyring.held_past_keys()
    assert not past.reader(REPLAY, Capability(READING, "read.logical.hub.>")).keyring.held_past_keys()
    meta = past.reader(REPLAY, Capability(Action.META_READ, ">"))
    assert {(key_class, path) for key_class, path, _ in meta.keyring.held_past_keys()} == {
        ("m", SECRET.tokens)
    }
    assert past.opened(meta) == []
    assert past.open(meta, past.frames[2].whole(), payloads=False).meta == b"the metadata"


def test_a_right_to_read_since_a_time_gets_no_key_that_began_before() -> None:
    past = Past()
    limited = since(past.rotations[3].activate_ms - 1, READING)
    assert past.opened(past.reader(limited, REPLAY)) == [4, 5, 6]


def test_a_right_keeps_its_beginning_while_some_grant_covers_it() -> None:
    wide = Capability(Action.META_READ, "read.logical.edge.>")
    narrow = Capability(Action.META_READ, SECRET.text)

    def after(*changes: tuple[Sequence[Capability], Capability]) -> list[tuple[str, int]]:
        held = list[HeldPermission]()
        for now_ms, (standing, added) in enumerate(changes, 1):
            held = held_permissions(held, standing, [added], now_ms)
        return [(permission.pattern, permission.since_ms) for permission in held]

    assert after(([], wide), ([wide], wide), ([wide], wide)) == [(wide.pattern, 1)]
    assert after(([], wide), ([], wide)) == [(wide.pattern, 2)]
    assert after(([], wide), ([wide], narrow), ([narrow], narrow)) == [(narrow.pattern, 1)]
    assert after(([], narrow), ([narrow], wide), ([wide], wide)) == [(wide.pattern, 2), (narrow.pattern, 1)]
    assert after(([], wide), ([wide], narrow), ([narrow], wide)) == [(wide.pattern, 3), (narrow.pattern, 1)]


def test_a_term_ends_when_its_route_becomes_shreddable_and_is_unknown_for_an_unlisted_epoch() -> None:
    outside = (OUTSIDE,) * 6
    rotations = [
        KeyRotation(SECRET.tokens, 2, 10, 0, shreddable=True),
        KeyRotation((), 1, 20, 0),
        KeyRotation(SECRET.tokens, 3, 30, 0, shreddable=True),
    ]
    assert key_period_of(rotations, SECRET, ZERO) == KeyPeriod(0, 10)
    assert key_period_of(rotations, Address.parse("hub/a/b"), ZERO) == KeyPeriod(0, 20)
    assert [key_period_of(rotations, SECRET, (*outside, epoch)) for epoch in (1, 2, 3)] == [
        None,
        KeyPeriod(10, 30),
        None,
    ]


def test_a_live_frame_of_an_old_epoch_stays_refused_for_whoever_may_replay_it() -> None:
    past = Past()
    party = past.reader(READ, REPLAY)
    for frame in past.live_frames[:-1]:
        with pytest.raises(KeyMissing):
            party.keyring.key_at("d", SECRET, (0,) * 7)
        raw = frame.whole()
        # It is too old, and its epoch is over; either would do.
        reason = refused_as(lambda raw=raw: party.opener.open_events("d", SECRET, raw))  # type: ignore[misc]
        assert reason in ("age", "epoch")
    assert party.opener.counters().keys() <= {"age", "epoch"}


def test_earlier_keys_can_be_erased() -> None:
    past = Past()
    party = past.reader(READ, REPLAY)
    party.fetch_keys()
    assert past.opened(party) == ALL
    party.keyring.forget_past()
    assert past.opened(party) == [ROUNDS]


def test_the_key_of_recorded_frames_is_derived_once(monkeypatch: pytest.MonkeyPatch) -> None:
    past = Past()
    party = past.reader(READ, REPLAY)
    opened = past.opened(party)
    monkeypatch.delattr("meshfold_security.keyring.derive")
    assert past.opened(party) == opened


def test_a_stored_frame_of_an_earlier_epoch_is_still_checked() -> None:
    past = Past()
    party = past.reader(READ, REPLAY)
    raw = past.frames[1].whole()
    for place in range(len(raw)):
        altered = raw[:place] + bytes([raw[place] ^ 1]) + raw[place + 1 :]
        assert refused_as(lambda raw=altered: past.open(party, raw))  # type: ignore[misc]
    assert past.open(party, raw).payload == b"the payload"
    # As often as it likes: nothing is delivered by it.
    assert past.open(party, raw).payload == b"the payload"
