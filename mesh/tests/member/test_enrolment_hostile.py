"""A broker that owns the wire, against joining: it sees every message, keeps it back, repeats it, puts it
in another order, alters and forges it, and answers first. It was let into the mesh before, so it knows what
any member knows.

It may keep a node out: it can always cut the wire. It must never get an identity for keys of its own, nor
pass for the mesh, nor bind the token to anything but the node that holds it.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from mesh.tests.support.enrolling import LOCK, Mesh
from meshfold.core.errors import ConfigError, FrameRejected, TransportTimeout
from meshfold.core.ports import Message
from meshfold_mesh.member.enrolment import AuthorityFolder, MemberFolder
from meshfold_mesh.member.enrolment.join_client import join_over
from meshfold_security import NodeKeys
from meshfold_security.join import (
    UNKNOWN_TOKEN_RESPONSE,
    JoinAttempt,
    JoinRequest,
    JoinToken,
    new_body,
    open_request,
)

pytestmark = pytest.mark.real_server("what the server does with hostile messages")

#: How often the node asks, and what the broker does at each ask.
ASKS = 10
TRICKS_MAX = 6


class OwnedWire:
    """The transport of a joining node, whose other end is the adversary.

    Everything it does follows from its seed.
    """

    def __init__(self, mesh: Mesh, token: JoinToken, own: JoinToken, folder: Path, seed: int) -> None:
        self._mesh = mesh
        self._chance = random.Random(seed)
        #: a token that the adversary was given, and has used: it knows how everything is made
        self._own = own
        self._victim = token
        self._keys = NodeKeys.generate()
        self._rogue = AuthorityFolder.found(folder, bytes(16), LOCK, mesh.clock.now()[0] // 1_000_000).issuer
        self.requests: list[bytes] = []
        self.answers: list[bytes] = [UNKNOWN_TOKEN_RESPONSE]
        self.tried = 0

    @property
    def tag(self) -> bytes:
        """Who the adversary would be."""
        return self._keys.tag

    async def put(self, data: bytes) -> bytes | None:
        """Bring bytes before the issuer; its answer goes to the adversary alone."""
        self.tried += 1
        assert self._mesh.join_server is not None
        try:
            answer = await self._mesh.join_server.answer(data)
        except FrameRejected, ConfigError:
            return None
        self.answers.append(answer)
        return answer

    async def request(self, subject: str, data: bytes, *, timeout_s: float) -> Message:
        """What the node asks comes here, and to the issuer only if the adversary likes."""
        await asyncio.sleep(0)
        self.requests.append(data)
        for _ in range(self._chance.randrange(TRICKS_MAX)):
            await self.put(self._chance.choice(self._attacks())(data))
        # Now and then it lets the true request through; that answer, too, is its to keep.
        honest = await self.put(data) if self._chance.random() < 0.5 else None
        reply = self._chance.choice(self._replies())(data, honest)
        if reply is None:
            raise TransportTimeout("kept back", subject=subject, timeout_s=timeout_s)
        return Message(subject, reply)

    def _attacks(self) -> tuple[Callable[[bytes], bytes], ...]:
        return (self._repeat, self._altered, self._spliced, self._guessed, self._with_own_secret, self._noise)

    def _repeat(self, data: bytes) -> bytes:
        return self._chance.choice(self.requests)

    def _altered(self, data: bytes) -> bytes:
        altered = bytearray(self._chance.choice(self.requests))
        for _ in range(self._chance.randrange(1, 4)):
            altered[self._chance.randrange(len(altered))] ^= 1 << self._chance.randrange(8)
        return bytes(altered)

    def _spliced(self, data: bytes) -> bytes:
        """The victim's token with a sealed part of another request, or cut."""
        cut = self._chance.randrange(16, len(data) + 1)
        return data[:cut] + self._chance.choice(self.requests)[cut:]

    def _guessed(self, data: bytes) -> bytes:
        """Keys of its own under the victim's token, with a guess for the secret:
        all but that is known to it.
        """
        guess = msgspec.structs.replace(self._victim, secret=self._chance.randbytes(32))
        return data[:16] + self._sealed(new_body(self._keys, guess), guess)

    def _with_own_secret(self, data: bytes) -> bytes:
        """Keys of its own, encrypted as if the victim's token had the secret of its own one."""
        mixed = msgspec.structs.replace(self._victim, secret=self._own.secret)
        return data[:16] + self._sealed(new_body(self._keys, mixed), mixed)

    def _sealed(self, body: bytes, token: JoinToken) -> bytes:
        """The Noise message of a request, without the id of the token."""
        return JoinAttempt(body, token).request[16:]

    def _noise(self, data: bytes) -> bytes:
        return data[:16] + self._chance.randbytes(self._chance.randrange(0, 400))

    def _replies(self) -> tuple[Callable[[bytes, bytes | None], bytes | None], ...]:
        return (
            lambda data, honest: honest,
            lambda data, honest: honest,
            lambda data, honest: None,
            lambda data, honest: self._chance.choice(self.answers),
            lambda data, honest: self._chance.randbytes(self._chance.randrange(0, 900)),
            lambda data, honest: self._flipped(honest or self._chance.choice(self.answers)),
            lambda data, honest: self._as_issuer(),
            lambda data, honest: self._refusal(),
        )

    def _flipped(self, answer: bytes) -> bytes:
        flipped = bytearray(answer)
        flipped[self._chance.randrange(len(flipped))] ^= 1 << self._chance.randrange(8)
        return bytes(flipped)

    def _imitated(self) -> JoinRequest:
        """A request with the victim's keys, as another authority would have received it."""
        private = self._rogue.enrol_key.join_private
        token = msgspec.structs.replace(self._victim, join_pub=private.public_key().public_bytes_raw())
        body = new_body(NodeKeys.load(self._folder_of_victim), token)
        return open_request(JoinAttempt(body, token).request, token, private)

    def _as_issuer(self) -> bytes:
        return self._imitated().grant(self._chance.randbytes(200), self._rogue)

    def _refusal(self) -> bytes:
        return self._imitated().reject("used", "go away")

    @property
    def _folder_of_victim(self) -> Path:
        return self._mesh.folder / "victim"


@pytest.fixture
async def mesh(tmp_path: Path) -> AsyncIterator[Mesh]:
    """A mesh that lets nodes in."""
    async with Mesh(tmp_path).open() as made:
        yield made


def another(mesh: Mesh) -> JoinToken:
    """A token that somebody else was given."""
    return mesh.token("mallory")


@pytest.mark.seeds(range(20), new=80)
@pytest.mark.slow
async def test_a_broker_that_owns_the_wire_cannot_join_nor_pass_for_the_mesh(
    mesh: Mesh, tmp_path: Path, seed: int
) -> None:
    # Half of the tokens are a fleet's: they would let in another, and still only one that holds their secret.
    own = another(mesh)
    token = mesh.token("edge-1", uses=1 + 2 * (seed % 2))
    mallory = await mesh.join(own, "mallory")
    wire: Any = OwnedWire(mesh, token, own, tmp_path / "rogue", seed)
    joined: MemberFolder | None = None
    try:
        joined = await join_over(wire, token, tmp_path / "victim", retry_s=0.0, ask_s=0.0)
    except ConfigError, TransportTimeout:
        # It may keep the node out, and no more than that.
        pass
    # What it has recorded is worth nothing afterwards, either.
    for _ in range(50):
        await wire.put(wire._chance.choice(wire._attacks())(wire._chance.choice(wire.requests)))
    await asyncio.sleep(0)  # Who was let in is told in the loop.
    victim = NodeKeys.load(tmp_path / "victim")
    allowed = {mallory.keys.tag, victim.tag}
    assert {identity.tag for identity in mesh.admitted} <= allowed, f"seed {seed}: somebody else joined"
    assert sum(identity.tag == victim.tag for identity in mesh.admitted) <= 1, f"seed {seed}"
    assert wire.tag not in allowed
    if joined is not None:
        enrolment = joined.enrolment()
        assert enrolment.identity.node_pub == victim.node_pub
        assert enrolment.trust.authority_hash == token.authority
        assert enrolment.identity.raw in {identity.raw for identity in mesh.admitted}
    invite = mesh.invites.find(token.id)
    assert invite is not None
    for admission in invite.admissions:
        assert admission.body[:32] == victim.node_pub, f"seed {seed}: the token is bound to another"
    # Left alone, the node joins, whatever was tried before: no request but its own has spent the token.
    if joined is None:
        joined = await mesh.join(token, "victim")
        assert joined.keys.node_pub == victim.node_pub


async def test_the_adversary_would_join_if_it_knew_the_secret(mesh: Mesh, tmp_path: Path) -> None:
    """The tricks are made as a node makes its requests: with the right secret one of them gets in."""
    own = another(mesh)
    token = mesh.token("edge-1")
    await mesh.join(own, "mallory")
    wire = OwnedWire(mesh, token, own, tmp_path / "rogue", 1)
    body = new_body(wire._keys, token)
    assert await wire.put(token.id + wire._sealed(body, token)) is not None
    await asyncio.sleep(0)
    assert wire.tag in {identity.tag for identity in mesh.admitted}
