"""The 96-byte header of a frame (MF1) and its flags.

docs/reference/wire.md specifies the layout. The header is not encrypted, but it is authenticated.
"""

import struct
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_core.model.registry import FrameKind
from meshfold_security.stamps import Stamp

__all__ = (
    "ADDRESS_TAG",
    "FIRST_SEQ",
    "FLAGS",
    "HEADER_BYTES",
    "HLC",
    "KEY_EPOCHS",
    "N_EVENTS",
    "SCHEMA_ID",
    "SENDER",
    "SENDER_TAG",
    "SIGNATURE_BYTES",
    "SUITES",
    "Flags",
    "Header",
)

HEADER_BYTES: Final = 96
SIGNATURE_BYTES: Final = 64
FRAME_BYTES_MAX: Final = 1024 * 1024
SUITE_AES_256_GCM: Final = 1
SUITE_CHACHA20_POLY1305: Final = 2
#: The cipher suites. The policy record selects the suite of a mesh; nodes do not negotiate it.
SUITES: Final = frozenset((SUITE_AES_256_GCM, SUITE_CHACHA20_POLY1305))
#: The fields of the header in their order. For event frames, security/src/frame.rs writes the header.
_FORM: Final = struct.Struct(">2sBBBBH8s8s8sQIIQQII8s14sH")
#: The locations of header fields, for code that inspects a frame before it is verified.
#: A request on a secure channel has the tags of its recipient and its sender in the same places.
FLAGS: Final = 3
N_EVENTS: Final = slice(6, 8)
ADDRESS_TAG: Final = slice(8, 16)
SENDER_TAG: Final = slice(16, 24)
#: the sender's tag and its incarnation
SENDER: Final = slice(16, 32)
FIRST_SEQ: Final = slice(32, 40)
HLC: Final = slice(56, 64)
SCHEMA_ID: Final = slice(72, 80)
KEY_EPOCHS: Final = slice(80, 94)
_KINDS: Final = {int(kind): kind for kind in FrameKind}


class Flags:
    """The bits of the flags byte."""

    ENC: Final = 1
    ZSTD_META: Final = 2
    ZSTD_PAYLOAD: Final = 4
    SIG: Final = 8
    LAST: Final = 16
    #: set only on stored frames; see security/src/stored.rs
    LINKED: Final = 32
    ALL: Final = 63


class Header(NamedTuple):
    """The header of a frame.

    The broker can read it, but cannot change it, because the encryption is bound to it.
    """

    flags: int
    kind: FrameKind
    n_events: int
    address_tag: bytes
    sender_tag: bytes
    incarnation: bytes
    first_seq: int
    generation: int
    policy_epoch: int
    frame_ctr: int
    hlc: Stamp
    meta_len: int
    payload_len: int
    schema_id: bytes
    suite: int = SUITE_AES_256_GCM
    key_epochs: bytes = bytes(14)

    def encode(self) -> bytes:
        """Return the 96 bytes of the header."""
        flags, kind, *fields, suite, key_epochs = self
        return _FORM.pack(b"MF", 1, flags, suite, kind, *fields, key_epochs, 0)

    def check_length(self, frame: bytes, tail_bytes: int) -> None:
        """Check that a frame is as long as this header says.

        :param tail_bytes: the size of its payload section, or of the digest in its place
        :raises FrameRejected: with reason `short` or `ext`
        """
        signed = SIGNATURE_BYTES if self.flags & Flags.SIG else 0
        expected = HEADER_BYTES + self.meta_len + tail_bytes + signed
        if len(frame) < expected:
            raise FrameRejected("short", f"{len(frame)} of {expected} bytes")
        if len(frame) > expected:
            raise FrameRejected("ext", f"{len(frame) - expected} bytes too many")

    @classmethod
    def parse(cls, frame: bytes) -> Header:
        """Parse the header of a frame.

        :raises FrameRejected: with reason `short`, `size`, `magic`, `version`, `flags`, `suite`,
            `kind` or `ext`
        """
        if len(frame) < HEADER_BYTES:
            raise FrameRejected("short", f"a frame of {len(frame)} bytes")
        if len(frame) > FRAME_BYTES_MAX:
            raise FrameRejected("size", f"a frame of {len(frame)} bytes; the maximum is {FRAME_BYTES_MAX}")
        fields = _FORM.unpack_from(frame)
        magic, version, flags, suite, kind, n_events = fields[:6]
        if magic != b"MF":
            raise FrameRejected("magic", "not a frame")
        if version != 1:
            raise FrameRejected("version", f"a frame of version {version}")
        if flags & ~Flags.ALL:
            raise FrameRejected("flags", f"unknown flags {flags:#x}")
        if suite not in SUITES:
            raise FrameRejected("suite", f"unknown cipher suite {suite}")
        if kind not in _KINDS:
            raise FrameRejected("kind", f"unknown kind of frame {kind}")
        if fields[18] != 0:
            raise FrameRejected("ext", "reserved bytes are not zero")
        return tuple.__new__(cls, (flags, _KINDS[kind], n_events, *fields[6:17], suite, fields[17]))
