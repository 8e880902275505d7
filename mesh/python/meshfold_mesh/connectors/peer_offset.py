"""The offset that a sink's peer stores with the events of a call.

It is large if the route has many producers. So the offset of a call is usually that of the call before it,
followed by a layer with the producers that have moved. A peer may store it whole, or append that layer. Only
the peer can commit data and offset atomically. A unique key alone would prevent duplicates, but nothing would
write again what a restore of the peer has lost.
"""

import hashlib
from typing import Final, NamedTuple

import msgspec

from meshfold_core.errors import DecodeError
from meshfold_core.operators.state_changes import Increment
from meshfold_core.record_codec import Codec, EarlierShape
from meshfold_mesh.consumers.checkpoints.records import framed, unframed
from meshfold_mesh.consumers.checkpoints.saved_offset import OFFSET_PART, SavedOffset
from meshfold_mesh.durable import ReaderOffset

__all__ = ("PeerOffset", "PeerOffsetWriter", "digest_of")

_DIGEST_BYTES: Final = 16
#: The first byte of an offset of level 3, which is a single record without a length.
_ARRAY_OF_THREE: Final = b"\x93"


class _Layer(msgspec.Struct, array_like=True):
    #: what `SavedOffset` has captured
    offset: bytes
    #: The ids of redriven dead letters among the events. The offset had already passed them.
    redriven: list[str]
    #: The id of the last seek. It distinguishes the end of a replay from the same offset before the seek.
    seek: str


class _OffsetOfLevel3(msgspec.Struct, array_like=True):
    offset: ReaderOffset
    redriven: list[str]
    seek: str

    def upgraded(self) -> _Layer:
        return _Layer(SavedOffset.parts_of(self.offset)[OFFSET_PART], self.redriven, self.seek)


_LAYER: Final = Codec(
    "sink.offset", _Layer, since=4, earlier=[EarlierShape(3, _OffsetOfLevel3, _OffsetOfLevel3.upgraded)]
)


def digest_of(stored: bytes) -> bytes:
    """Return the digest by which a checkpoint recognizes the offset of the peer."""
    return hashlib.sha256(stored).digest()[:_DIGEST_BYTES]


class PeerOffset(NamedTuple):
    """What a peer has stored."""

    offset: ReaderOffset
    #: see `_Layer`
    redriven: list[str]

    @classmethod
    def decode(cls, stored: bytes) -> PeerOffset:
        """Read all layers.

        :raises DecodeError: if the bytes are not an offset
        """
        try:
            frames = [stored] if stored.startswith(_ARRAY_OF_THREE) else unframed(stored)
            layers = [_LAYER.decode(frame) for frame in frames]
            offset = SavedOffset({OFFSET_PART: b"".join(layer.offset for layer in layers)}).offset
            if offset is None:
                raise msgspec.DecodeError("it is empty")
        except msgspec.MsgspecError as error:
            raise DecodeError(f"not an offset: {error}", reason="decode", schema="offset") from None
        return cls(offset, layers[-1].redriven)


class PeerOffsetWriter:
    """Encodes the offsets of one run. The first one is whole."""

    def __init__(self) -> None:
        self._saved = SavedOffset({})
        #: the offset that was written last, and the one that is being written, each with its hash
        self._written = self._next = b"", hashlib.sha256()
        self._first_layer_bytes = 0

    def encode(self, offset: ReaderOffset, redriven: list[str], seek: str) -> bytes:
        """Return the offset for the next call. Call `written` if the peer has stored it."""
        stored, hasher = self._written
        part = self._saved.capture(offset, whole=len(stored) > 2 * self._first_layer_bytes)[OFFSET_PART]
        layer = framed(
            _LAYER.encode(_Layer(part.data if isinstance(part, Increment) else part, redriven, seek))
        )
        if isinstance(part, Increment):
            hasher = hasher.copy()
        else:
            stored = b""
            hasher = hashlib.sha256()
        hasher.update(layer)
        self._next = stored + layer, hasher
        return self._next[0]

    def written(self) -> bytes:
        """Record that the peer has the last offset. Return its `digest_of`."""
        self._saved.committed()
        stored, hasher = self._written = self._next
        self._first_layer_bytes = len(next(unframed(stored)))
        return hasher.digest()[:_DIGEST_BYTES]
