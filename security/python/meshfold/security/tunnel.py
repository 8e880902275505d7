"""Tunnels (MT1): encrypted messages between the two ends of a link, which belong to different meshes.

Each end has a new X25519 share for each run, and signs it with its node key. A share is accepted only with the answer to a
challenge, so nothing depends on a clock. Messages may be lost and reordered; each is accepted once. Layouts, in bytes:

hello:   'MT' 1 'h' | salt 16 | encrypted with the link's secret: card 112 | share 32 | challenge 16 | answer 16 | known share 32
         | signature 64
message: 'MT' 1 'm' | counter 8 | ciphertext
"""

from __future__ import annotations

import hmac
import os
import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from meshfold._native import SectionKey
from meshfold.core.errors import FrameRejected
from meshfold.security.fork import Guarded
from meshfold.security.frame import SIGNATURE_BYTES, SUITE_CHACHA20_POLY1305
from meshfold.security.issuer import Trust
from meshfold.security.keys import NodeKeys, check_x25519_public, verify

__all__ = ("HELLO", "Card", "Tunnel", "check_statement", "link_id")

HELLO: Final = b"MT\x01h"
MESSAGE: Final = b"MT\x01m"
HELLO_DOMAIN: Final = b"MT1 hello"
STATEMENT_DOMAIN: Final = b"MT1 statement"
#: A message that so many others have overtaken is refused.
WINDOW: Final = 4096
_HELLO: Final = struct.Struct(">32s16s32s32s32s16s16s32s")


class Card(NamedTuple):
    """The public keys of one end: that of its node, and the roots of its mesh."""

    node_pub: bytes
    cluster: bytes
    identity_root: bytes
    grant_root: bytes

    @property
    def fingerprint(self) -> str:
        """32 hex digits that identify the mesh."""
        return Trust(self.cluster, self.identity_root, self.grant_root).fingerprint


def link_id(secret: bytes) -> bytes:
    """Return the 16 public bytes that identify a link."""
    return hmac.digest(secret, b"MT1 id", "sha256")[:16]


def check_statement(link: bytes, signer: Card, signed: bytes) -> bytes:
    """Return what `Tunnel.sign` signed. It needs no secret.

    :raises FrameRejected: with reason `sig` if that end did not sign it for the link with this id
    """
    body = signed[:-SIGNATURE_BYTES]
    verify(signer.node_pub, STATEMENT_DOMAIN, link + body, signed[-SIGNATURE_BYTES:])
    return body


class Tunnel(Guarded):
    """One end of a tunnel. A refused message changes nothing.

    :param secret: 32 bytes from the invitation
    :param admit: is called with the card of an end that proved its key; raises `FrameRejected` to refuse it
    """

    def __init__(self, keys: NodeKeys, card: Card, secret: bytes, admit: Callable[[Card], None]) -> None:
        super().__init__()
        self._keys = keys
        self._card = card
        self._secret = secret
        self._admit = admit
        self.id = link_id(secret)
        self._private = X25519PrivateKey.generate()
        self._share = self._private.public_key().public_bytes_raw()
        self._challenge = os.urandom(16)
        #: the other end, and its share, which changes when it restarts
        self.peer: Card | None = None
        self.peer_share = bytes(32)
        #: for sending, and for receiving
        self._ciphers: tuple[SectionKey, ...] = ()
        #: never begins anew, so no nonce repeats even if the other end returns to an earlier share
        self._sent = 0
        self._top = 0
        self._seen = 1

    def _cipher(self, material: bytes, info: bytes) -> SectionKey:
        self.check_fork()
        return SectionKey(SUITE_CHACHA20_POLY1305, HKDF(SHA256(), 32, self._secret, info).derive(material))

    def hello(self, answer: bytes = b"") -> bytes:
        """Return a hello. Repeat it until a message of the other end arrives."""
        head = HELLO + os.urandom(16)
        body = _HELLO.pack(*self._card, self._share, self._challenge, answer, self.peer_share)
        signed = body + self._keys.sign(HELLO_DOMAIN, self.id + body)
        return head + self._cipher(head, HELLO_DOMAIN).seal(0, signed, head)

    def greet(self, hello: bytes) -> bytes | None:
        """Take a hello, and return the reply if it needs one.

        :raises FrameRejected: with reason `tag`, `sig`, `key` or `replay`; or from `admit`
        """
        head = hello[: len(HELLO) + 16]
        signed = self._cipher(head, HELLO_DOMAIN).open(0, hello[len(head) :], head)
        if signed is None or len(signed) != _HELLO.size + SIGNATURE_BYTES:
            raise FrameRejected("tag", "not a hello of this link")
        fields = _HELLO.unpack_from(signed)
        card = Card(*fields[:4])
        (share, challenge, answer, known) = fields[4:]
        if card.cluster == self._card.cluster or share == self._share:
            raise FrameRejected("replay", "a hello of this site")
        verify(card.node_pub, HELLO_DOMAIN, self.id + signed[: _HELLO.size], signed[_HELLO.size :])
        check_x25519_public(share)
        if share == self.peer_share and known == self._share:
            return None
        if share != self.peer_share and answer == self._challenge:
            self._admit(card)
            self._agree(card, share)
        return self.hello(challenge)

    def _agree(self, card: Card, share: bytes) -> None:
        shared = self._private.exchange(X25519PublicKey.from_public_bytes(share))
        ours = b"".join((*self._card, self._share))
        theirs = b"".join((*card, share))
        self._ciphers = tuple(
            self._cipher(shared, b"MT1 keys" + way) for way in (ours + theirs, theirs + ours)
        )
        self.peer = card
        self.peer_share = share
        self._challenge = os.urandom(16)
        self._top = 0
        self._seen = 1

    def seal(self, body: bytes) -> bytes:
        """Encrypt a message. There must be a `peer`."""
        self.check_fork()
        self._sent += 1
        head = MESSAGE + self._sent.to_bytes(8)
        return head + self._ciphers[0].seal(self._sent, body, head)

    def open(self, message: bytes) -> bytes:
        """Decrypt a message, at most once.

        :raises FrameRejected: with reason `tag` or `replay`
        """
        head = message[: len(MESSAGE) + 8]
        counter = int.from_bytes(head[len(MESSAGE) :])
        body = self._ciphers[1].open(counter, message[len(head) :], head) if self._ciphers else None
        if body is None:
            raise FrameRejected("tag", "the message cannot be decrypted")
        behind = self._top - counter
        if behind < 0:
            self._top = counter
            self._seen = (self._seen << min(-behind, WINDOW) | 1) & ((1 << WINDOW) - 1)
        elif behind >= WINDOW or self._seen >> behind & 1:
            raise FrameRejected("replay", "the message was seen before, or is too old to tell")
        else:
            self._seen |= 1 << behind
        return body

    def sign(self, body: bytes) -> bytes:
        """Return a statement that the other end can keep as evidence. See `check_statement`."""
        return body + self._keys.sign(STATEMENT_DOMAIN, self.id + body)

    def erase(self) -> None:
        """Erase the keys."""
        self._ciphers = ()
        self._secret = b""
        self._private = X25519PrivateKey.generate()
