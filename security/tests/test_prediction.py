"""A reader that predicts headers accepts and refuses exactly what one without predictions does."""

import random
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from meshfold.core.errors import FrameRejected, KeyMissing
from meshfold_security import CLOCK_MS_MAX, Opened, Opener
from meshfold_security.epochs import OVERLAP_MS
from security.tests.make_vectors import resigned
from security.tests.parties import CLUSTER, LIFE_MS, OTHER, SECRET, Mesh

pytestmark = pytest.mark.slow


def outcome(opener: Opener, frame: bytes) -> Opened | str:
    """The content, or the reason of the refusal."""
    try:
        return opener.open_events("d", SECRET, frame)
    except FrameRejected as error:
        return error.reason
    except KeyMissing:
        return "no key"


class Readers(Mesh):
    """A mesh whose hub has a second opener, which forgets its predictions."""

    def __init__(self) -> None:
        super().__init__()
        self.plain = Opener(
            keyring=self.hub.keyring,
            keys=self.hub.keys,
            cluster=CLUSTER,
            directory=self.identities.get,
            access=self.book,
            clock=self.clock,
        )

    def accept(self, frame: bytes) -> bool:
        """Check that both agree, and return whether they accept a frame."""
        self.plain._predictions.clear()
        expected = outcome(self.plain, frame)
        assert outcome(self.hub.opener, frame) == expected
        assert self.hub.opener.fingerprint() == self.plain.fingerprint()
        return isinstance(expected, Opened)

    def usual(self, **changes: Any) -> bytes:
        """Make the hub expect the next frame, and return that."""
        assert self.accept(self.edge.seal().whole())
        return self.edge.seal(**changes).whole()


@pytest.mark.parametrize("compress", [False, True])
def test_the_second_frame_is_predicted_and_accepted_once(compress: bool) -> None:
    mesh = Readers()
    first, second = (
        mesh.edge.seal(meta=b"m" * n, payload=b"p" * n, compress=compress).whole() for n in (99, 200)
    )
    assert mesh.accept(first)
    with patch.object(mesh.hub.opener, "_events", side_effect=AssertionError):
        assert [mesh.accept(frame) for frame in (second, second, first)] == [True, False, False]


def test_every_changed_byte_is_refused_even_if_the_sender_signs_it() -> None:
    mesh = Readers()
    chance = random.Random(1)
    size = len(mesh.usual())
    for at in range(size):
        for signed in (False, True)[: 1 + (at < size - 64)]:
            frame = bytearray(mesh.usual())
            assert not mesh.accept(bytes(frame[:at]))
            frame[at] ^= 1 << chance.randrange(8)
            assert not mesh.accept(resigned(mesh.edge, bytes(frame)) if signed else bytes(frame))


def test_impossible_fields_of_an_authentic_frame_are_refused() -> None:
    mesh = Readers()
    wrong: list[dict[str, Any]] = [
        {"count": 0},
        {"address": OTHER},
        *({"first_seq": seq} for seq in (0, 2**40, 2**64 - 1)),
        *({"secrecy": secrecy} for secrecy in ("group", "none")),
        *({"hlc": (mesh.clock.ms + sign * (CLOCK_MS_MAX + 1)) << 16} for sign in (1, -1)),
    ]
    for changes in wrong:
        assert not mesh.accept(mesh.usual(**changes)), changes


@pytest.mark.parametrize("what", ["revoked", "expired", "forgotten", "erased", "rotated", "cloned"])
def test_a_prediction_ends_with_what_it_relies_on(what: str) -> None:
    mesh = Readers()
    mesh.usual()
    if what == "revoked":
        mesh.book.set_policy(replace(mesh.book.policy, epoch=1, revoked=frozenset({mesh.edge.grant.hash})))
    elif what == "expired":
        mesh.clock.ms += 2 * LIFE_MS
    elif what == "forgotten":
        del mesh.identities[mesh.edge.identity.tag]
    elif what == "erased":
        mesh.hub.keyring.erase()
    elif what == "rotated":
        mesh.rotate(SECRET.tokens[:4], in_ms=1000)
        mesh.hub.keyring.set_epochs(mesh.epochs, 1, mesh.clock.ms)
        mesh.usual()
        mesh.clock.ms += 1001 + OVERLAP_MS
    else:
        for opener in (mesh.plain, mesh.hub.opener):
            opener.starts.decide(((mesh.edge.identity.tag, b"edge----"),))
    assert not mesh.accept(mesh.edge.seal(policy_epoch=0).whole())
