"""Opens many stored frames in one loop. Hash links between the frames of a writer save most signature checks.

The metadata of each linked frame starts with a digest of its writer's previous frame. The signature of the
last frame in a chain therefore covers the whole chain, and a reader that catches up verifies only that one.
Each frame still has its own signature for readers that receive it alone.

Invariant: no content of a frame is returned unless a valid signature of its sender covers the frame, either
directly or through the links.

Verifying signatures in batches would be only twice as fast.
"""

# The methods that return unverified content are private to this module.
# pyright: reportPrivateUsage=false

import struct
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_native import SectionKey, VerifyingKey
from meshfold_security.compress import unpack
from meshfold_security.frame import HEADER_BYTES, SIGNATURE_BYTES, Flags, Header
from meshfold_security.identity import Identity
from meshfold_security.opened import Opened
from meshfold_security.prediction import PREDICTED_BYTES_MAX
from meshfold_security.seal import TAG_BYTES
from meshfold_security.stored import PROGRESS_KINDS, PROGRESS_SCHEMA

__all__ = ("COMMON", "LINKED_BYTES_MAX", "LINK_BYTES", "WriterKeys", "link_to", "open_linked")

#: 128 bits resist second preimages. A collision would only let a sender vouch for two of its own frames.
LINK_BYTES: Final = 16
#: A larger frame is not linked to, because its signature is a small part of its cost.
LINKED_BYTES_MAX: Final = 4096
#: The most signatures that one call verifies, and the bytes that it decompresses. Each takes about 25 ms.
SIGNATURES_MAX: Final = 512
INFLATED_BYTES: Final = 1024 * 1024
_SEALED: Final = Flags.ENC | Flags.SIG
_COMPRESSED: Final = Flags.ZSTD_META | Flags.ZSTD_PAYLOAD
_REQUIRED: Final = ~(_COMPRESSED | Flags.LINKED)
#: The fields of a header that a writer's frames have in common: version, suite and kind; route, sender and
#: incarnation; generation; key epochs.
COMMON: Final = struct.Struct(">3sx2s2x24s8x4s36x16s")
#: The fields of `Header` from `n_events` to `schema_id`.
_FIELDS: Final = struct.Struct(">6xH8s8s8sQIIQQII8s")


@dataclass(slots=True, eq=False)
class WriterKeys:
    """What the encrypted frames of one writer on one route have in common. See `Opener.keys_of_writer`."""

    header: Header
    common: tuple[bytes, ...]
    sender: Identity
    public: VerifyingKey
    #: the signed bytes before the header
    signed: bytes
    #: for each section: the key, and the associated data after the header. None leaves out the payload
    meta: tuple[SectionKey, bytes]
    payload: tuple[SectionKey, bytes] | None
    #: the signatures that were checked
    verifications: int = 0
    #: whether a frame had valid tags, and an invalid signature
    has_failed: bool = False

    def fits(self, frame: bytes) -> bool:
        """Return whether a frame claims to be of this writer, with these keys."""
        return COMMON.unpack_from(frame) == self.common

    def _decrypt(self, frame: bytes) -> Opened | None:
        """Return a frame with its link, unverified and still compressed. None if it is unusual."""
        flags = frame[3]
        if flags & _REQUIRED != _SEALED or COMMON.unpack_from(frame) != self.common:
            return None
        known = self.header
        fields = _FIELDS.unpack_from(frame)
        n_events, _, _, _, first_seq, _, _, counter, _, meta_bytes, payload_bytes, schema_id = fields
        middle = HEADER_BYTES + meta_bytes
        if schema_id == PROGRESS_SCHEMA:
            is_valid = not n_events and 0 < first_seq <= PROGRESS_KINDS
        else:
            is_valid = 0 < first_seq < first_seq + n_events < 2**63 and payload_bytes > TAG_BYTES
        is_whole = len(frame) == middle + payload_bytes + SIGNATURE_BYTES <= PREDICTED_BYTES_MAX
        if not (is_valid and is_whole and counter < 2**63):
            return None
        head = frame[:HEADER_BYTES]
        key, bound = self.meta
        if (meta := key.open(counter, frame[HEADER_BYTES:middle], b"MF1m" + head + bound)) is None:
            return None
        payload = None
        if self.payload is not None:
            key, bound = self.payload
            sealed = frame[middle:-SIGNATURE_BYTES]
            if (payload := sealed and key.open(counter + 1, sealed, b"MF1d" + head + bound)) is None:
                return None
        header = tuple.__new__(Header, (flags, known.kind, *fields, known.suite, known.key_epochs))
        return tuple.__new__(Opened, (header, self.sender, meta, payload, False))

    def _is_signed(self, frame: bytes, header: Header) -> bool:
        self.verifications += 1
        middle = HEADER_BYTES + header.meta_len
        digest = sha256(frame[middle:-SIGNATURE_BYTES]).digest() if header.payload_len else b""
        return self.public.holds(frame[-SIGNATURE_BYTES:], self.signed + frame[:middle] + digest)


def link_to(frame: bytes) -> bytes:
    """Return the digest that links the next frame to this one, or empty bytes if this one is too large."""
    return sha256(frame).digest()[:LINK_BYTES] if len(frame) <= LINKED_BYTES_MAX else b""


def open_linked(frames: Iterable[tuple[WriterKeys, bytes]]) -> list[Opened]:
    """Open stored frames of any writers, with the same results as `Opener.open_stored`.

    The result ends before the first frame that is unusual or invalid, and at the limits of one call. It never
    raises: `Opener.open_stored` says what is wrong with such a frame.

    :param frames: each has at least a header
    """
    opened: list[Opened] = []
    #: each chain: the index of its first frame, its writer, and its last frame with the header
    chains: list[tuple[int, WriterKeys, bytes, Header]] = []
    growing: dict[WriterKeys, int] = {}
    for keys, frame in frames:
        if len(chains) == SIGNATURES_MAX or (content := keys._decrypt(frame)) is None:
            break
        header, sender, meta, payload, _ = content
        at = growing.get(keys)
        if header.flags & Flags.LINKED:
            content = tuple.__new__(Opened, (header, sender, meta[LINK_BYTES:], payload, False))
            if at is not None and sha256(chains[at][2]).digest()[:LINK_BYTES] == meta[:LINK_BYTES]:
                chains[at] = chains[at][0], keys, frame, header
                opened.append(content)
                continue
        growing[keys] = len(chains)
        chains.append((len(opened), keys, frame, header))
        opened.append(content)
    for first, keys, frame, header in chains:
        if not keys._is_signed(frame, header):
            # All frames before it belong to earlier chains.
            keys.has_failed = True
            del opened[first:]
            break
    return _inflated(opened)


def _inflated(opened: list[Opened]) -> list[Opened]:
    """A small frame can inflate to megabytes."""
    size_bytes = 0
    for index, content in enumerate(opened):
        if (flags := content.header.flags) & _COMPRESSED:
            try:
                meta = unpack(content.meta) if flags & Flags.ZSTD_META else content.meta
                is_packed = flags & Flags.ZSTD_PAYLOAD and content.payload is not None
                payload = unpack(content.payload or b"") if is_packed else content.payload
            except FrameRejected:
                return opened[:index]
            opened[index] = content._replace(meta=meta, payload=payload)
            size_bytes += len(meta) + len(payload or b"")
            if size_bytes >= INFLATED_BYTES:
                return opened[: index + 1]
    return opened
