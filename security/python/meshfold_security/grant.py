"""Grants (MG1): chains of signed links that delegate capabilities.

The subject of each link signs the next link, and each link may only narrow the one before it. The layouts of
a link and of a capability, with sizes in bytes:

    link: magic 'MG' | ver 1 | flags 0 | caps_len 2 | cluster 16 | issuer_pub 32 | subject_pub 32
          | parent_hash 32 | nonce 16 | not_before 8 | not_after 8 (ms) | policy_epoch 4 | depth_left 1
          | n_caps 1 | caps | signature 64
    cap:  actions 2 | pattern (length byte) | caveats_len 1 | caveats
"""

import hashlib
import os
import struct
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Protocol

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_core.errors import FrameRejected
from meshfold_core.model.registry import Action
from meshfold_security.capability import Capability, check_pattern, covers, known_actions
from meshfold_security.caveat import decode_caveats, encode_caveats
from meshfold_security.codec import Reader
from meshfold_security.identity import SKEW_MS
from meshfold_security.keys import check_ed25519_public, tag_of, verify

__all__ = ("AT_ONCE", "NO_END", "Grant", "KeySigner", "Link", "LinkSigner", "newest_generations")

DOMAIN: Final = b"MG1 grant"
LINKS_MAX: Final = 4
CAPS_MAX: Final = 32
CHAIN_BYTES_MAX: Final = 4096
#: `not_before_ms` of a grant that is valid immediately,
#: even if the signer's clock is ahead of the verifier's.
AT_ONCE: Final = 0
#: `not_after_ms` of the delegation of an issuer. It expires with the issuer,
#: and `GrantStore` tracks when that is.
NO_END: Final = 2**63 - 1
_HEAD: Final = ">2sBBH16s32s32s32s16sQQIBB"


class LinkSigner(Protocol):
    """Signs links: an authority's key signs the first link, a node's keys sign the links that it adds."""

    @property
    def node_pub(self) -> bytes:
        """The public key of the signer."""
        ...

    def sign(self, domain: bytes, data: bytes) -> bytes:
        """Sign `domain || NUL || data`."""
        ...


class KeySigner:
    """Signs links with a private key. Its `repr` does not show the key."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.node_pub = key.public_key().public_bytes_raw()

    def sign(self, domain: bytes, data: bytes) -> bytes:
        """Sign `domain || NUL || data`."""
        return self._key.sign(domain + b"\0" + data)

    def __repr__(self) -> str:
        return "KeySigner(REDACTED)"


@dataclass(frozen=True)
class Link:
    """One signed link of a grant."""

    cluster: bytes
    issuer_pub: bytes
    subject_pub: bytes
    parent_hash: bytes
    not_before_ms: int
    not_after_ms: int
    policy_epoch: int
    depth_left: int
    capabilities: tuple[Capability, ...]
    raw: bytes

    @cached_property
    def hash(self) -> bytes:
        """SHA-256 of the link."""
        return hashlib.sha256(self.raw).digest()


def _encode_caps(capabilities: Sequence[Capability]) -> bytes:
    if not 0 < len(capabilities) <= CAPS_MAX:
        raise FrameRejected("size", "a grant must have 1 to 32 capabilities")
    out = b""
    for capability in capabilities:
        check_pattern(capability.pattern)
        caveats = encode_caveats(capability.caveats)
        pattern = capability.pattern.encode()
        out += (
            struct.pack(">HB", int(capability.actions), len(pattern))
            + pattern
            + bytes([len(caveats)])
            + caveats
        )
    return out


@dataclass(frozen=True)
class Grant:
    """A chain of links, root first. The last link states what the grant allows."""

    links: tuple[Link, ...]
    raw: bytes

    @property
    def leaf(self) -> Link:
        """The last link."""
        return self.links[-1]

    @property
    def hash(self) -> bytes:
        """SHA-256 of the last link."""
        return self.leaf.hash

    @property
    def subject_pub(self) -> bytes:
        """The public key of the node that holds the grant."""
        return self.leaf.subject_pub

    @property
    def tag(self) -> bytes:
        """The tag of the node that holds the grant."""
        return tag_of(self.subject_pub)

    @property
    def capabilities(self) -> tuple[Capability, ...]:
        """What the grant allows."""
        return self.leaf.capabilities

    @property
    def not_before_ms(self) -> int:
        """The start of its period, in ms since 1970."""
        return self.leaf.not_before_ms

    @property
    def not_after_ms(self) -> int:
        """The end of its period, in ms since 1970."""
        return self.leaf.not_after_ms

    @property
    def policy_epoch(self) -> int:
        """The policy epoch in which the grant was issued."""
        return self.leaf.policy_epoch

    @classmethod
    def issue(
        cls,
        signer: LinkSigner,
        *,
        cluster: bytes,
        subject_pub: bytes,
        capabilities: Sequence[Capability],
        not_before_ms: int,
        not_after_ms: int,
        policy_epoch: int,
        depth_left: int = 0,
        parent: Grant | None = None,
    ) -> Grant:
        """Create a grant of one link, or add a link to `parent`.

        It checks the format only, not the rules of a chain.

        :param depth_left: how many further links may follow
        :raises FrameRejected: with reason `key`, `size` or `pattern` if every verifier would reject the link
        """
        check_ed25519_public(subject_pub)
        caps = _encode_caps(capabilities)
        body = struct.pack(
            _HEAD,
            b"MG",
            1,
            0,
            len(caps),
            cluster,
            signer.node_pub,
            subject_pub,
            parent.leaf.hash if parent else bytes(32),
            os.urandom(16),
            not_before_ms,
            not_after_ms,
            policy_epoch,
            depth_left,
            len(capabilities),
        )
        link = body + caps
        link += signer.sign(DOMAIN, link)
        return cls.parse((parent.raw if parent else b"") + link)

    @classmethod
    def parse(cls, raw: bytes) -> Grant:
        """Parse a grant. Call `verify` to check its signatures and the rules of the chain.

        :raises FrameRejected: if the bytes are malformed or exceed a limit
        """
        if len(raw) > CHAIN_BYTES_MAX:
            raise FrameRejected("size", f"a grant of {len(raw)} bytes; the maximum is {CHAIN_BYTES_MAX}")
        reader = Reader(raw)
        links: list[Link] = []
        while reader.at < len(raw):
            if len(links) == LINKS_MAX:
                raise FrameRejected("depth", "a grant with more than four links")
            links.append(_link(reader, raw))
        if not links:
            raise FrameRejected("short", "an empty grant")
        return cls(tuple(links), raw)

    def attenuate(
        self,
        holder: LinkSigner,
        subject_pub: bytes,
        capabilities: Sequence[Capability],
        *,
        not_after_ms: int,
    ) -> Grant:
        """Delegate all or part of this grant to another node. Only the keys of the holder are needed.

        :param holder: the keys of the node that holds this grant
        :param subject_pub: the public key of the node that receives the new grant
        :param not_after_ms: when the new grant expires, at the latest with this one
        :raises FrameRejected: if the new link would break a rule of the chain, with the reason of that rule
        """
        if holder.node_pub != self.subject_pub:
            raise FrameRejected("delegate", "only the holder of a grant can delegate it")
        if self.leaf.depth_left == 0:
            raise FrameRejected("depth", "this grant may not be delegated further")
        made = Grant.issue(
            holder,
            cluster=self.leaf.cluster,
            subject_pub=subject_pub,
            capabilities=capabilities,
            not_before_ms=self.not_before_ms,
            not_after_ms=min(not_after_ms, self.not_after_ms),
            policy_epoch=self.policy_epoch,
            depth_left=self.leaf.depth_left - 1,
            parent=self,
        )
        _check_child(self.leaf, made.leaf)
        return made

    def verify(self, *, cluster: bytes, roots: frozenset[bytes], now_ms: int) -> None:
        """Check the whole chain, from the root to the last link.

        The root's key is compared before any signature is verified.

        :param roots: the public keys that may issue grants in this mesh
        :raises FrameRejected: with the reason of the first rule that does not hold; the detail names the link
        """
        if self.links[0].issuer_pub not in roots:
            raise FrameRejected("root", "the grant was not issued by this mesh's authority", link=1)
        above: Link | None = None
        for number, link in enumerate(self.links, 1):
            try:
                _check_link(above, link, cluster, now_ms)
            except FrameRejected as error:
                place = f"link {number} of {len(self.links)}"
                raise FrameRejected(error.reason, f"{place}: {error.detail}", link=number) from None
            above = link


def newest_generations(grants: Collection[Grant]) -> list[Grant]:
    """Return the grants of one holder, without those that are superseded.

    A grant is superseded by one that allows the same and expires later.
    """
    last_end_ms: dict[object, int] = {}
    for grant in grants:
        permission = grant.capabilities, grant.leaf.depth_left
        last_end_ms[permission] = max(last_end_ms.get(permission, 0), grant.not_after_ms)
    return [
        grant
        for grant in grants
        if grant.not_after_ms == last_end_ms[grant.capabilities, grant.leaf.depth_left]
    ]


def _check_link(above: Link | None, link: Link, cluster: bytes, now_ms: int) -> None:
    if link.cluster != cluster:
        raise FrameRejected("cluster", "the grant belongs to another mesh")
    _check_times(link, now_ms)
    if above is not None:
        _check_child(above, link)
    elif link.parent_hash != bytes(32):
        raise FrameRejected("depth", "the first link names a parent")
    verify(link.issuer_pub, DOMAIN, link.raw[:-64], link.raw[-64:])


def _check_times(link: Link, now_ms: int) -> None:
    if link.not_after_ms < link.not_before_ms or link.not_after_ms >= 2**63:
        raise FrameRejected("time", "the end of the period is before its start, or out of range")
    if now_ms < link.not_before_ms - SKEW_MS:
        raise FrameRejected("time", "not valid yet")
    if now_ms > link.not_after_ms + SKEW_MS:
        raise FrameRejected("time", "expired")


def _check_child(above: Link, link: Link) -> None:
    if link.parent_hash != above.hash or link.issuer_pub != above.subject_pub:
        raise FrameRejected("depth", "the link does not follow the one before it")
    if link.depth_left >= above.depth_left:
        raise FrameRejected("depth", "depth_left is not lower than in the link before")
    if not any(capability.actions & Action.DELEGATE for capability in above.capabilities):
        raise FrameRejected("delegate", "the issuer may not delegate")
    if link.not_before_ms < above.not_before_ms or link.not_after_ms > above.not_after_ms:
        raise FrameRejected("time", "the period is not within that of the link before")
    for capability in link.capabilities:
        if not any(covers(parent, capability) for parent in above.capabilities):
            raise FrameRejected("attenuation", f"{capability.pattern} allows more than the link before")


def _link(reader: Reader, raw: bytes) -> Link:
    begin = reader.at
    (
        magic,
        version,
        flags,
        caps_len,
        cluster,
        issuer,
        subject,
        parent,
        _,
        before,
        after,
        epoch,
        depth,
        n_caps,
    ) = reader.unpack(_HEAD)
    if magic != b"MG" or version != 1 or flags:
        raise FrameRejected("format", "not a grant link")
    if not 0 < n_caps <= CAPS_MAX:
        raise FrameRejected("size", "a grant must have 1 to 32 capabilities")
    caps_begin = reader.at
    capabilities = tuple(_capability(reader) for _ in range(n_caps))
    if reader.at - caps_begin != caps_len:
        raise FrameRejected("ext", "the length of the capabilities is wrong")
    reader.take(64)
    check_ed25519_public(subject)
    return Link(
        cluster, issuer, subject, parent, before, after, epoch, depth, capabilities, raw[begin : reader.at]
    )


def _capability(reader: Reader) -> Capability:
    (bits,) = reader.unpack(">H")
    actions = known_actions(bits)
    pattern = reader.text()
    check_pattern(pattern)
    (caveats_len,) = reader.unpack(">B")
    return Capability(actions, pattern, decode_caveats(reader.take(caveats_len)))
