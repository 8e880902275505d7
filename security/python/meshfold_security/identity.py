"""The identity record of a node (ID1).

The record binds a node's name and roles to its public keys, and is signed by the mesh's identity key or by an
issuer. Its layout, with sizes in bytes:

    magic 'ID' | version 1 | cluster 16 | serial 16 | node_pub 32 | wrap_pub 32 | channel_pub 32
    | login_pub 32 | not_before 8 | not_after 8 (ms) | name (length byte, UTF-8) | n_roles 1
    | roles (each as name) | issuer_pub 32 | signature 64
"""

import os
import struct
import time
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_core.errors import FrameRejected
from meshfold_security.codec import Reader
from meshfold_security.keys import check_ed25519_public, check_x25519_public, tag_of, verify

__all__ = ("SKEW_MS", "Identity", "IdentitySigner", "utc")

DOMAIN: Final = b"ID1 identity"
ROLES_MAX: Final = 8
#: Tolerated clock difference when the period of an identity or grant is checked.
SKEW_MS: Final = 5_000


def utc(at_ms: int) -> str:
    """Format a time in milliseconds since 1970 for display, in UTC and to the minute."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(at_ms / 1000))


@dataclass(frozen=True)
class Identity:
    """The name, roles and public keys of a node.

    `raw` is the signed record. `tag` is the 8-byte identifier of the node on the wire.
    """

    cluster: bytes
    serial: bytes
    node_pub: bytes
    wrap_pub: bytes
    channel_pub: bytes
    login_pub: bytes
    name: str
    roles: tuple[str, ...]
    not_before_ms: int
    not_after_ms: int
    issuer_pub: bytes
    raw: bytes

    @cached_property
    def tag(self) -> bytes:
        """The first 8 bytes of SHA-256 of `node_pub`."""
        return tag_of(self.node_pub)

    @classmethod
    def parse(cls, raw: bytes) -> Identity:
        """Parse an identity record. Call `verify` to check its signature.

        :raises FrameRejected: if the record is malformed or contains an unusable key
        """
        reader = Reader(raw)
        magic, version, cluster, serial = reader.unpack(">2sB16s16s")
        node_pub, wrap_pub, channel_pub, login_pub, not_before, not_after = reader.unpack(">32s32s32s32sQQ")
        if magic != b"ID" or version != 1:
            raise FrameRejected("magic" if magic != b"ID" else "version", "not an identity")
        name = reader.text()
        (count,) = reader.unpack(">B")
        if count > ROLES_MAX or not name:
            raise FrameRejected("format", "an identity without a name, or with more than 8 roles")
        roles = tuple(reader.text() for _ in range(count))
        issuer = reader.take(32)
        reader.take(64)
        reader.end()
        check_ed25519_public(node_pub)
        check_x25519_public(wrap_pub)
        check_x25519_public(channel_pub)
        check_ed25519_public(login_pub)
        keys = node_pub, wrap_pub, channel_pub, login_pub
        return cls(cluster, serial, *keys, name, roles, not_before, not_after, issuer, raw)

    def due(self, now_ms: int) -> bool:
        """Return whether the identity should be renewed: less than a third of its period is left."""
        return self.not_after_ms - now_ms < (self.not_after_ms - self.not_before_ms) // 3

    def verify(self, *, cluster: bytes, issuers: frozenset[bytes], now_ms: int) -> None:
        """Check the mesh, the issuer, the expiry time and the signature.

        `not_before_ms` is not checked, because the signer's clock may have been ahead.
        It only shows which of two records is newer.

        :param cluster: the id of the expected mesh
        :param issuers: the public keys that may sign identities
        :raises FrameRejected: with reason `cluster`, `root`, `time` or `sig`
        """
        if self.cluster != cluster:
            raise FrameRejected("cluster", "the identity belongs to another mesh")
        if self.issuer_pub not in issuers:
            raise FrameRejected("root", "the identity was not signed by this mesh's authority")
        if now_ms > self.not_after_ms + SKEW_MS:
            ended = f"the identity of {self.name} expired at {utc(self.not_after_ms)}"
            raise FrameRejected("time", f"{ended}; the clock of this machine shows {utc(now_ms)}")
        verify(self.issuer_pub, DOMAIN, self.raw[:-64], self.raw[-64:])


class IdentitySigner:
    """Signs identities of one mesh. Base class of the root (`Authority`) and its issuers (`Issuer`)."""

    def __init__(self, cluster: bytes, identity_key: Ed25519PrivateKey) -> None:
        self.cluster = cluster
        self._identity_key = identity_key

    def issue_identity(
        self,
        *,
        node_pub: bytes,
        wrap_pub: bytes,
        channel_pub: bytes,
        login_pub: bytes,
        name: str,
        roles: tuple[str, ...],
        not_before_ms: int,
        not_after_ms: int,
    ) -> Identity:
        """Create and sign an identity.

        :raises FrameRejected: with reason `key` for an unusable key, and `size` for a name or role that is
            empty or longer than 255 bytes, or for more than 8 roles
        """
        check_ed25519_public(node_pub)
        check_x25519_public(wrap_pub)
        check_x25519_public(channel_pub)
        check_ed25519_public(login_pub)
        texts = [text.encode() for text in (name, *roles)]
        if any(not 0 < len(text) < 256 for text in texts) or len(roles) > ROLES_MAX:
            raise FrameRejected("size", "a name or role must have 1 to 255 bytes, and a node at most 8 roles")
        body = struct.pack(
            ">2sB16s16s32s32s32s32sQQ",
            b"ID",
            1,
            self.cluster,
            os.urandom(16),
            node_pub,
            wrap_pub,
            channel_pub,
            login_pub,
            not_before_ms,
            not_after_ms,
        )
        body += bytes([len(texts[0])]) + texts[0] + bytes([len(roles)])
        body += b"".join(bytes([len(text)]) + text for text in texts[1:])
        body += self._identity_key.public_key().public_bytes_raw()
        return Identity.parse(body + self.sign(DOMAIN, body))

    def sign(self, domain: bytes, data: bytes) -> bytes:
        """Sign `data` for the purpose `domain` with the identity key."""
        return self._identity_key.sign(domain + b"\0" + data)
