"""Encrypted tunnels between the two ends of a site link, which belong to different meshes.

The handshake is `Noise_IK_25519_ChaChaPoly_SHA256`, implemented by the Rust crate `snow`. The joining end is
the initiator. Each end knows the other's static key in advance, and the wall clocks need not agree. Messages
may be lost or reordered, and each is accepted at most once.

Anyone can replay a hello. As in WireGuard, a timestamp tells the newest hello from earlier ones, so that
replays cannot displace it. An earlier hello can still lead to a session, because clocks can be set back.

Message layouts, with sizes in bytes:

    hello:       0x81 | Noise message 1, with the payload: conversation 8 | timestamp 8 | application
    reply:       0x82 | Noise message 2, with the payload: conversation 8 | reason for a rejection
    knock:       0x83, with which the inviting end requests a hello
    message:     length of the counter 1 | counter | Noise transport message, with the counter as its nonce
    application: node_pub 32 | cluster 16 | identity_root 32 | grant_root 32 | HMAC of the token 32
                 | introduction
"""

import hashlib
import hmac
import itertools
import os
import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshfold_core.errors import FrameRejected
from meshfold_native import NoiseHandshake, NoiseSession, SigningKey
from meshfold_security.fork import ForkGuarded
from meshfold_security.frame import SIGNATURE_BYTES
from meshfold_security.issuer import Trust
from meshfold_security.keys import check_ed25519_public, check_x25519_public, verify

__all__ = (
    "KNOCK",
    "REKEY_MS",
    "SESSION_MS",
    "Application",
    "Card",
    "LinkKey",
    "Tunnel",
    "check_statement",
    "is_handshake",
    "link_id",
    "read_application",
    "write_application",
)

HELLO: Final = b"\x81"
REPLY: Final = b"\x82"
KNOCK: Final = b"\x83"
PROLOGUE: Final = b"meshfold tunnel 1"
STATEMENT_DOMAIN: Final = b"MT1 statement"
#: The age at which the keys of a session are replaced, and at which they are erased even if that has failed.
REKEY_MS: Final = 3600 * 1000
SESSION_MS: Final = 3 * REKEY_MS
#: The size of the replay window. A message that is overtaken by this many others is rejected.
WINDOW: Final = 4096
#: The maximum number of sessions that await their first message.
#: A relay can replay old hellos, but those sessions never receive a message.
ANSWERED_MAX: Final = 4
HELLO_BYTES_MAX: Final = 4096
REFUSAL_CHARACTERS_MAX: Final = 300
CONVERSATION_BYTES: Final = 8
_HELLO_HEAD: Final = struct.Struct(">8sQ")
_NO_CONVERSATION: Final = bytes(CONVERSATION_BYTES)
_APPLICATION: Final = struct.Struct(">32s16s32s32s32s")


class Card(NamedTuple):
    """The public keys of one end: those of its `LinkKey`, and the first root keys of its mesh."""

    #: signs its statements
    node_pub: bytes
    cluster: bytes
    identity_root: bytes
    grant_root: bytes
    #: its static key in the handshake
    tunnel_pub: bytes

    @property
    def mesh(self) -> Trust:
        """Its mesh, before any rotation of the root keys."""
        return Trust(self.cluster, self.identity_root, self.grant_root)

    @property
    def fingerprint(self) -> str:
        """32 hex digits that identify the mesh."""
        return self.mesh.fingerprint


class LinkKey(ForkGuarded):
    """The two private keys of an end. Anyone with their 32-byte secret seed can act as that end."""

    def __init__(self, seed: bytes) -> None:
        super().__init__()
        signing = HKDF(SHA256(), 32, PROLOGUE, b"statements").derive(seed)
        self._signer: SigningKey | None = SigningKey(signing)
        self._static = HKDF(SHA256(), 32, PROLOGUE, b"handshake").derive(seed)
        self.sign_pub = Ed25519PrivateKey.from_private_bytes(signing).public_key().public_bytes_raw()
        self.tunnel_pub = X25519PrivateKey.from_private_bytes(self._static).public_key().public_bytes_raw()

    def handshake(self, theirs: bytes | None) -> NoiseHandshake:
        """Begin a handshake with the end that has this public key. None waits for a hello."""
        self.check_fork()
        return NoiseHandshake(PROLOGUE, os.urandom(32), self._static, theirs)

    def sign_statement(self, statement: bytes) -> bytes:
        """Return the signature of a statement."""
        self.check_fork()
        assert self._signer is not None
        return self._signer.sign(STATEMENT_DOMAIN + b"\0" + statement)

    def erase(self) -> None:
        """Erase the keys."""
        self._signer = None
        self._static = b""

    def __repr__(self) -> str:
        return "LinkKey(REDACTED)"


def link_id(one: Card, other: Card) -> bytes:
    """Return the 16 public bytes that identify the link between two ends, in either order."""
    return hashlib.sha256(PROLOGUE + b"".join(sorted((one.tunnel_pub, other.tunnel_pub)))).digest()[:16]


def check_statement(link: bytes, signer: Card, signed: bytes) -> bytes:
    """Return what `Tunnel.sign` signed. It needs no secret.

    :raises FrameRejected: with reason `sig` if that end did not sign it for the link with this id
    """
    body = signed[:-SIGNATURE_BYTES]
    verify(signer.node_pub, STATEMENT_DOMAIN, link + body, signed[-SIGNATURE_BYTES:])
    return body


def is_handshake(message: bytes) -> bool:
    """Return whether a message is for `Tunnel.greet`."""
    return message.startswith((HELLO, REPLY))


def _proof(secret: bytes, card: Card, introduction: bytes) -> bytes:
    return hmac.digest(secret, PROLOGUE + b"".join(card) + introduction, "sha256")


def write_application(secret: bytes, card: Card, introduction: bytes) -> bytes:
    """Return a join application, which proves to the inviting end that this end has a token.

    The proof is bound to `card`, so no other end can use it.

    :param introduction: what else the inviting end needs to know, at most 3.5 KiB
    """
    return _APPLICATION.pack(*card[:4], _proof(secret, card, introduction)) + introduction


@dataclass(frozen=True, slots=True)
class Application:
    """The join application in the hello of an unknown end.

    The handshake has proven that the sender holds the private key for `card.tunnel_pub`.
    """

    card: Card
    introduction: bytes
    _proof: bytes = field(repr=False)
    _handshake: NoiseHandshake = field(repr=False)

    def has_token(self, secret: bytes) -> bool:
        """Return whether a holder of this secret wrote it."""
        return hmac.compare_digest(self._proof, _proof(secret, self.card, self.introduction))

    def refuse(self, why: str) -> bytes:
        """Return the reply that rejects the application with a reason. Call it at most once."""
        text = why[:REFUSAL_CHARACTERS_MAX] or "refused"
        return REPLY + self._handshake.write(_NO_CONVERSATION + text.encode())


def _read_hello(key: LinkKey, hello: bytes) -> tuple[NoiseHandshake, bytes]:
    handshake = key.handshake(None)
    fits = hello.startswith(HELLO) and len(hello) <= HELLO_BYTES_MAX
    payload = handshake.read(hello[1:]) if fits else None
    if payload is None or len(payload) < _HELLO_HEAD.size:
        raise FrameRejected("tag", "not a hello for this end")
    check_x25519_public(handshake.theirs())
    return handshake, payload


def read_application(key: LinkKey, hello: bytes) -> Application:
    """Return the application in a hello. It may be a copy of an old one.

    :raises FrameRejected: with reason `tag`, `key` or `decode` if the message has none
    """
    handshake, payload = _read_hello(key, hello)
    application = payload[_HELLO_HEAD.size :]
    if len(application) < _APPLICATION.size:
        raise FrameRejected("decode", "a hello without an application")
    node_pub, cluster, identity_root, grant_root, proof = _APPLICATION.unpack_from(application)
    check_ed25519_public(node_pub)
    card = Card(node_pub, cluster, identity_root, grant_root, handshake.theirs())
    return Application(card, application[_APPLICATION.size :], proof, handshake)


class _Session(msgspec.Struct, eq=False):
    keys: NoiseSession
    conversation: bytes
    made_ms: int
    reply: bytes
    #: of its hello, at the inviting end
    timestamp: int = 0
    #: the highest counter that was opened, and one bit for it and for each below it
    top: int = 0
    seen: int = 1

    def accept(self, counter: int) -> None:
        behind = self.top - counter
        if behind < 0:
            self.top = counter
            self.seen = (self.seen << min(-behind, WINDOW) | 1) & ((1 << WINDOW) - 1)
        elif behind >= WINDOW or self.seen >> behind & 1:
            raise FrameRejected("replay", "the message is a duplicate, or is older than the replay window")
        else:
            self.seen |= 1 << behind


class Tunnel(ForkGuarded):
    """One end of a tunnel between two pinned keys.

    A message that is not authentic changes nothing. Times are those of a monotonic clock.

    :param joins: whether this end begins the handshakes
    :param application: from `write_application`, for an inviting end that does not know this one yet
    """

    def __init__(
        self, key: LinkKey, ours: Card, theirs: Card, *, joins: bool, application: bytes = b""
    ) -> None:
        super().__init__()
        self._key = key
        self._application = application
        self.joins = joins
        self.ours = ours
        self.theirs = theirs
        self.id = link_id(ours, theirs)
        #: the same at both ends and over all sessions, until one of them starts again
        self.conversation = _NO_CONVERSATION
        #: why the inviting end does not admit this one; empty if it has not said so
        self.refusal = ""
        #: the counter of the last message. It continues across sessions
        self.sent = 0
        self._current: _Session | None = None
        #: decrypts messages that were in flight during a rekey
        self._previous: _Session | None = None
        #: at the joining end: the hello that waits for its reply
        self._hello: tuple[bytes, NoiseHandshake] | None = None
        #: at the inviting end, by hello: sessions that the other end has not used yet
        self._answered: dict[bytes, _Session] = {}
        #: the timestamp of the newest hello, and that hello until its session is used
        self._timestamp = 0
        self._newest = b""

    @property
    def connected(self) -> bool:
        """Whether `seal` has keys."""
        return self._current is not None

    @property
    def rekey_ms(self) -> int | None:
        """When this end has to `call` for new keys; None without a session.

        The inviting end waits longer, so that the joining end normally rekeys first.
        """
        if self._current is None:
            return None
        return self._current.made_ms + (REKEY_MS if self.joins else 2 * REKEY_MS)

    def expire(self, now_ms: int) -> None:
        """Erase the sessions that are older than `SESSION_MS`."""
        oldest_ms = now_ms - SESSION_MS
        if self._current is not None and self._current.made_ms < oldest_ms:
            self._current = None
        if self._previous is not None and self._previous.made_ms < oldest_ms:
            self._previous = None
        self._answered = {
            hello: session for hello, session in self._answered.items() if session.made_ms >= oldest_ms
        }

    def call(self, wall_ms: int = 0) -> bytes:
        """Return the message that starts a handshake. Resend it until a session is established."""
        self.check_fork()
        if not self.joins:
            return KNOCK
        if self._hello is None:
            handshake = self._key.handshake(self.theirs.tunnel_pub)
            self._timestamp = max(self._timestamp + 1, wall_ms)
            head = _HELLO_HEAD.pack(self.conversation, self._timestamp)
            self._hello = HELLO + handshake.write(head + self._application), handshake
        return self._hello[0]

    def greet(
        self, message: bytes, now_ms: int, may_reply: Callable[[bool], bool] = lambda is_newest: True
    ) -> bytes | None:
        """Process a handshake message. Return the reply to a hello, or None for a reply.

        The inviting end starts to use a session only after the joining end has used it.

        :param may_reply: called for each authentic hello, with whether it is the newest and still unused
        :raises FrameRejected: with reason `tag` or `key`; `member` for the hello of another key; `limit` if
            `may_reply` returns False
        """
        self.check_fork()
        if self.joins:
            self._take_reply(message, now_ms)
            return None
        if message not in self._answered:
            self._answer(message, now_ms, may_reply)
        elif not may_reply(message == self._newest):
            raise FrameRejected("limit", "too many hellos")
        return self._answered[message].reply

    def _answer(self, hello: bytes, now_ms: int, may_reply: Callable[[bool], bool]) -> None:
        handshake, payload = _read_hello(self._key, hello)
        if handshake.theirs() != self.theirs.tunnel_pub:
            raise FrameRejected("member", "the hello of another end")
        conversation, timestamp = _HELLO_HEAD.unpack_from(payload)
        if timestamp > self._timestamp:
            self._timestamp = timestamp
            self._newest = hello
        if not may_reply(hello == self._newest):
            raise FrameRejected("limit", "too many hellos")
        known = (self.conversation, *(session.conversation for session in self._answered.values()))
        if conversation not in known or conversation == _NO_CONVERSATION:
            conversation = os.urandom(CONVERSATION_BYTES)
        reply = REPLY + handshake.write(conversation)
        self._answered[hello] = _Session(handshake.finish(), conversation, now_ms, reply, timestamp)
        if len(self._answered) > ANSWERED_MAX:
            del self._answered[next(oldest for oldest in self._answered if oldest != self._newest)]

    def _take_reply(self, reply: bytes, now_ms: int) -> None:
        if self._current is not None and reply == self._current.reply:
            return
        handshake = self._hello[1] if self._hello and reply.startswith(REPLY) else None
        payload = handshake.read(reply[1:]) if handshake else None
        if handshake is None or payload is None:
            raise FrameRejected("tag", "not the reply to this end's hello")
        self._hello = None
        self.refusal = payload[CONVERSATION_BYTES:].decode(errors="replace")[:REFUSAL_CHARACTERS_MAX]
        if not self.refusal:
            self._use(_Session(handshake.finish(), payload, now_ms, reply))

    def _use(self, session: _Session) -> None:
        self._previous = self._current if session.conversation == self.conversation else None
        self._current = session
        self.conversation = session.conversation
        if not self.joins and session.timestamp == self._timestamp:
            self._newest = b""
        # The other end may have switched to a later session of this conversation.
        later = itertools.dropwhile(lambda item: item[1] is not session, self._answered.items())
        self._answered = {
            hello: other
            for hello, other in later
            if other is not session and other.conversation == session.conversation
        }

    def seal(self, body: bytes) -> bytes:
        """Encrypt a message of at most 65,519 bytes. The tunnel must be `connected`."""
        self.check_fork()
        assert self._current is not None
        self.sent += 1
        length = (self.sent.bit_length() + 7) // 8
        return bytes([length]) + self.sent.to_bytes(length) + self._current.keys.seal(self.sent, body)

    def open(self, message: bytes) -> tuple[int, bytes]:
        """Decrypt a message, at most once. Return its counter and its body.

        :raises FrameRejected: with reason `tag` or `replay`
        """
        if len(message) < 2 or not 0 < message[0] < 8 or not message[1]:
            raise FrameRejected("tag", "not a message of a tunnel")
        start = 1 + message[0]
        counter = int.from_bytes(message[1:start])
        sealed = message[start:]
        for session in filter(None, (self._current, self._previous, *self._answered.values())):
            body = session.keys.open(counter, sealed)
            if body is None:
                continue
            session.accept(counter)
            if session is self._current:
                self._previous = None
            elif session is not self._previous:
                self._use(session)
            return counter, body
        raise FrameRejected("tag", "the message cannot be decrypted")

    def sign(self, body: bytes) -> bytes:
        """Return a statement that the other end can keep as evidence. See `check_statement`."""
        return body + self._key.sign_statement(self.id + body)

    def erase(self) -> None:
        """Erase the keys."""
        self._current = None
        self._previous = None
        self._hello = None
        self._answered = {}
