"""Encryption and signing of the frames that this process sends.

Only nodes with a grant can decrypt a frame. Anyone who knows the sender's public key can verify its
signature.

Invariants:

- A nonce is never reused. Each section has its own counter, under a subkey of this process's incarnation.
- A section is encrypted once. A retry sends the same bytes again.
- A forked child process cannot encrypt anything.
"""

import hashlib
import struct
from typing import Any, Final, Literal, TypedDict

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshfold_core.model.address import Address
from meshfold_core.model.registry import FrameKind
from meshfold_core.model.route import Secrecy
from meshfold_native import EventFrame, RouteSeal, SectionKey
from meshfold_security.chunks import split_batch
from meshfold_security.compress import pack
from meshfold_security.epochs import ZERO, pack_vector
from meshfold_security.fork import ForkGuarded
from meshfold_security.frame import SIGNATURE_BYTES, Flags, Header
from meshfold_security.identity import Identity
from meshfold_security.key_tree import wrap
from meshfold_security.keyring import Keyring
from meshfold_security.keys import NodeKeys
from meshfold_security.stamps import Stamp, stamp_ms

__all__ = (
    "TAG_BYTES",
    "BatchFields",
    "EventFrame",
    "Sealer",
    "box_info",
    "section_aad",
    "signed_bytes",
    "subkey",
)

SIG_DOMAIN: Final = b"MF1 sig"
TAG_BYTES: Final = 16
#: Limits of one generation of subkeys: frames, bytes, and milliseconds by the timestamps of the frames.
GENERATION_MAX: Final = (2**24, 64 * 2**30, 24 * 3_600_000)
#: After this many derivations, the cached subkeys of all routes are erased.
#: The counters of the routes are kept.
SEATS_MAX: Final = 16_384


def subkey(
    key: bytes,
    key_class: str,
    digest: bytes,
    sender_pub: bytes,
    incarnation: bytes,
    generation: int,
    kind: int,
) -> bytes:
    """Derive the subkey of a sender's incarnation and generation for one kind of frame."""
    info = b"MF1 data" + key_class.encode() + sender_pub + incarnation + struct.pack(">IB", generation, kind)
    return HKDF(SHA256(), 32, digest, info).derive(key)


def section_aad(key_class: str, header: bytes, digest: bytes, sender_pub: bytes, kc: bytes) -> bytes:
    """Return the associated data of a section: it can only be decrypted together with these values."""
    return b"MF1" + key_class.encode() + header + digest + sender_pub + kc


def signed_bytes(digest: bytes, header: bytes, meta: bytes, payload_digest: bytes) -> bytes:
    """Return the bytes that a signature covers.

    They contain the digest of the payload, not the payload,
    so that the metadata-only form can be verified too.
    """
    return digest + header + meta + payload_digest


def box_info(header: bytes, subject: str) -> bytes:
    """Return the bytes to which a control frame is bound: its header and its subject."""
    return b"MF1 box" + header + hashlib.sha256(subject.encode()).digest()


_FLAGS: Final[dict[str, int]] = {"sealed": Flags.ENC | Flags.SIG, "group": Flags.ENC, "none": Flags.SIG}


def _smaller(data: bytes, flags: int, flag: int) -> tuple[bytes, int]:
    """Compress a section if that makes it smaller, and set `flag` then."""
    packed = pack(data)
    return (packed, flags | flag) if len(packed) < len(data) else (data, flags)


class BatchFields(TypedDict):
    """The parameters of `Sealer.events` that are the same for all frames of a batch."""

    schema_id: bytes
    first_seq: int
    count: int
    hlc: Stamp
    policy_epoch: int
    compress: bool | Literal["metadata"]
    secrecy: Secrecy


class Sealer(ForkGuarded):
    """Encrypts and signs what this process sends. There is one for each process and incarnation."""

    def __init__(
        self,
        keys: NodeKeys,
        cluster: bytes,
        incarnation: bytes,
        keyring: Keyring,
        *,
        limits: tuple[int, int, int] = GENERATION_MAX,
    ) -> None:
        """Create a sealer whose counters begin at zero.

        :param limits: limits of one generation of subkeys: frames, bytes, milliseconds
        """
        super().__init__()
        self._keys = keys
        self._signer = keys.frame_signer
        self._cluster = cluster
        self._incarnation = incarnation
        self._keyring = keyring
        self._limits = limits
        self._routes: dict[bytes, RouteSeal] = {}
        self._seats = 0
        self._control_ctr = 0

    def standing(self, address: Address) -> tuple[int, int]:
        """Return (generation, next counter) of a route. Readers need it after an unclean stop."""
        route = self._routes.get(address.digest)
        return route.standing() if route is not None else (0, 0)

    def _route(self, address: Address) -> RouteSeal:
        """Create the counters of a route on which nothing has been sent yet."""
        route = RouteSeal(self._pid, address.digest, self._keys.tag, self._incarnation, self._limits)
        self._routes[address.digest] = route
        return route

    def new_seat(self, address: Address, generation: int, at_ms: int) -> None:
        """Derive the subkeys of a route again, because its epochs, keys or generation have changed.

        :param at_ms: the time for which keys are needed, in ms since 1970
        :raises KeyMissing: if this node does not have a key of the route
        """
        ring = self._keyring
        vector, from_ms, until_ms = ring.epochs.span(address.tokens, at_ms)
        parts: list[tuple[bytes, bytes, bytes]] = []
        for key_class in ("m", "d"):
            key, kc = ring.key_at(key_class, address, vector)
            raw = subkey(
                key,
                key_class,
                address.digest,
                self._keys.node_pub,
                self._incarnation,
                generation,
                FrameKind.EVENT,
            )
            bound = section_aad(key_class, b"", address.digest, self._keys.node_pub, kc)
            parts.append((raw, bound[:4], bound[4:]))
        meta, payload = parts
        if self._seats >= SEATS_MAX:
            self.erase()
        self._seats += 1
        self._routes[address.digest].take_seat(
            ring.revision, generation, from_ms, until_ms, pack_vector(vector), ring.suite, meta, payload
        )

    def events(
        self,
        address: Address,
        *,
        schema_id: bytes,
        first_seq: int,
        count: int,
        meta: bytes,
        payload: bytes,
        hlc: Stamp,
        policy_epoch: int,
        compress: bool | Literal["metadata"] = False,
        secrecy: Secrecy = "sealed",
        kind: FrameKind = FrameKind.EVENT,
        last: bool = False,
        link: bytes = b"",
    ) -> EventFrame:
        """Encrypt and sign a batch. Metadata and payload are encrypted with different keys.

        :param compress: try zstd on both sections, or on the metadata; a larger result is not used
        :param secrecy: the secrecy of the route. `group` omits the signature, so anyone who has the keys
            can forge frames. `none` omits the encryption
        :param kind: `CHUNK` for a part of a batch that is too large for one frame (see `chunks`)
        :param last: whether a chunk is the last one of its batch
        :param link: for a stored frame, the result of `link_to` for the previous frame
        :raises KeyMissing: if this node does not have a key of the route, or after a fork;
            no counter has been used then
        """
        flags = _FLAGS[secrecy] | (Flags.LAST if last else 0)
        if compress:
            meta, flags = _smaller(meta, flags, Flags.ZSTD_META)
        if compress is True:
            payload, flags = _smaller(payload, flags, Flags.ZSTD_PAYLOAD)
        if link:
            meta = link + meta
            flags |= Flags.LINKED
        route = self._routes.get(address.digest) or self._route(address)
        ring = self._keyring
        return route.frame(
            self,
            address,
            self._signer,
            ring.revision,
            flags,
            ring.suite,
            kind,
            count,
            first_seq,
            policy_epoch,
            hlc,
            schema_id,
            meta,
            payload,
        )

    def chunks(self, address: Address, *, meta: bytes, payload: bytes, **fields: Any) -> list[EventFrame]:
        """Encrypt and sign a batch that is too large for one frame, as several chunks.

        Chunks and other event frames use the same counters.

        :param fields: further parameters of `events`
        :raises TooLarge: if the batch is larger than 64 MiB; no counter has been used then
        """
        generation, counter = self.standing(address)
        unique = struct.pack(">IQQQ", generation, counter, fields["first_seq"], fields["hlc"])
        name = hashlib.sha256(self._incarnation + unique).digest()
        return [
            self.events(
                address, meta=chunk.place, payload=chunk.part, kind=FrameKind.CHUNK, last=chunk.last, **fields
            )
            for chunk in split_batch(meta, payload, name)
        ]

    def _control_header(
        self, kind: FrameKind, body_len: int, hlc: Stamp, policy_epoch: int, tag: bytes, epoch: int = 0
    ) -> Header:
        self._control_ctr += 1
        flags = Flags.ENC | Flags.SIG
        return Header(
            flags,
            kind,
            0,
            tag,
            self._keys.tag,
            self._incarnation,
            0,
            0,
            policy_epoch,
            self._control_ctr,
            hlc,
            body_len,
            0,
            bytes(8),
            self._keyring.suite,
            pack_vector((epoch, *ZERO[1:])),
        )

    def seal_box(
        self,
        kind: FrameKind,
        recipient: Identity,
        body: bytes,
        *,
        hlc: Stamp,
        policy_epoch: int,
        subject: str,
    ) -> bytes:
        """Encrypt a query or a response for one recipient (HPKE), sign it, and bind it to `subject`."""
        self.check_fork()
        header = self._control_header(
            kind, len(body) + 32 + TAG_BYTES, hlc, policy_epoch, recipient.tag
        ).encode()
        box = wrap(body, recipient.wrap_pub, box_info(header, subject) + self._cluster)
        return header + box + self._keys.sign(SIG_DOMAIN, box_info(header, subject) + box)

    def seal_members(
        self, kind: FrameKind, body: bytes, *, hlc: Stamp, policy_epoch: int, subject: str
    ) -> bytes:
        """Encrypt a heartbeat, credit or acknowledgement with the members' key, and sign it.

        The frame is bound to `subject`.

        :raises KeyMissing: if the members' key has not arrived yet, or after a fork
        """
        self.check_fork()
        epoch, key = self._keyring.members_for(stamp_ms(hlc))
        header = self._control_header(kind, len(body) + TAG_BYTES, hlc, policy_epoch, bytes(8), epoch)
        raw = header.encode()
        raw_key = subkey(key, "h", bytes(32), self._keys.node_pub, self._incarnation, 0, kind)
        cipher = SectionKey(header.suite, raw_key)
        sealed = cipher.seal(header.frame_ctr, body, box_info(raw, subject))
        return raw + sealed + self._keys.sign(SIG_DOMAIN, box_info(raw, subject) + sealed)

    def erase(self) -> None:
        """Erase every subkey."""
        self._seats = 0
        for route in self._routes.values():
            route.erase()

    def __repr__(self) -> str:
        return f"Sealer(REDACTED, signature {SIGNATURE_BYTES} bytes)"
