"""Replay protection: every frame is accepted at most once, even across restarts.

Each combination of frame form, route, sender, incarnation and generation has a sliding window of 1,024 frame
counters. Counters below the window count as seen. The number of windows is limited per sender and in total,
and the least recently used window is evicted first.

Windows are saved only at a clean shutdown. After a crash, the reader accepts a frame only if its counter is
not below the one that its producer reports in a new heartbeat. That heartbeat must contain the reader's new
incarnation, so a broker cannot replay frames that it recorded before the crash.
"""

import hashlib
import struct
from collections import OrderedDict
from collections.abc import Mapping
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_security.capacity import MESH_MEMBERS_MAX
from meshfold_security.codec import Reader

__all__ = ("SEQ_GAP_MAX", "ReplayGuard")

WINDOW: Final = 1024
WINDOWS_MAX: Final = 4 * MESH_MEMBERS_MAX
WINDOWS_EACH_MAX: Final = 16_384
#: The largest accepted gap between the sequence numbers of two frames.
#: No producer publishes this many events between two frames.
SEQ_GAP_MAX: Final = 2**32
PROVEN_MAX: Final = 4096
_MAGIC: Final = b"RW\x01"
Key = tuple[bytes, ...]


class _Window:
    """A sliding window: the highest counter, a bitmap of 1,024 counters, and the last sequence number."""

    __slots__ = ("bits", "seq", "top")

    def __init__(self) -> None:
        self.top = -1
        self.bits = 0
        self.seq = 0


def _sender(key: Key) -> bytes:
    return key[2 if len(key) > 3 else 1]


class ReplayGuard:
    """Detects replayed frames. Call `check` first, and `commit` after all other checks have passed."""

    def __init__(self) -> None:
        #: by sender; senders and their windows are in the order of their last use
        self._windows: OrderedDict[bytes, OrderedDict[Key, _Window]] = OrderedDict()
        self._count = 0
        #: after an unclean stop: reject producers until a new heartbeat has reported their counters
        self._guarded = False
        self._proven: OrderedDict[tuple[bytes, bytes], dict[bytes, tuple[int, int]]] = OrderedDict()

    @property
    def guarded(self) -> bool:
        """Whether producers must report their counters first, because the last shutdown was unclean."""
        return self._guarded

    def takes(self, sender: bytes, incarnation: bytes) -> bool:
        """Return whether frames of this incarnation are accepted now.

        If they are not, the producer must first report its counters in a heartbeat.
        """
        return not self._guarded or (sender, incarnation) in self._proven

    def check(self, key: Key, counter: int, seq: int = 0) -> None:
        """Check a frame counter, without changing anything.

        :param key: (form, route digest, sender, incarnation, generation), or (b"c", sender,
            incarnation) for control frames
        :param seq: the first sequence number of the frame
        :raises FrameRejected: with reason `replay` if the counter was seen before or is below the window,
            `gap` if the sequence number jumps too far, and `limit` if the counter is at its maximum
        """
        if counter >= 2**64 - 2:
            raise FrameRejected("limit", "the frame counter is at its maximum")
        own = self._windows.get(_sender(key))
        window = None if own is None else own.get(key)
        if self._guarded and len(key) > 3:
            self._check_proven(key, counter)
        if window is None:
            return
        if seq > window.seq + SEQ_GAP_MAX:
            raise FrameRejected("gap", f"the sequence number jumps by {seq - window.seq}")
        if counter > window.top:
            return
        if window.top - counter >= WINDOW or window.bits >> (window.top - counter) & 1:
            raise FrameRejected("replay", "the frame is a duplicate, or is older than the replay window")

    def _check_proven(self, key: Key, counter: int) -> None:
        _, digest, sender, incarnation, generation = key
        floors = self._proven.get((sender, incarnation))
        if floors is None:
            raise FrameRejected(
                "replay", "after an unclean stop, the producer has not reported its counters yet"
            )
        at = int.from_bytes(generation, "big"), counter
        if at < floors.get(digest, (0, 0)):
            raise FrameRejected("replay", "the frame is older than the counters that its producer reported")

    def prove(self, sender: bytes, incarnation: bytes, floors: Mapping[bytes, tuple[int, int]]) -> None:
        """Record the counters that a producer reports in a heartbeat that contains this node's incarnation.

        Only the first report of an incarnation counts.
        Later ones would reject frames that are still in flight.

        :param floors: (generation, next counter) by route digest
        """
        if self._guarded and (sender, incarnation) not in self._proven:
            self._proven[sender, incarnation] = dict(floors)
            if len(self._proven) > PROVEN_MAX:
                self._proven.popitem(last=False)

    def commit(self, key: Key, counter: int, seq: int = 0) -> None:
        """Record an accepted frame."""
        window = self._use(key)
        if counter > window.top:
            step = counter - window.top
            window.bits = (window.bits << step if window.top >= 0 and step < WINDOW else 0) | 1
            window.top = counter
        else:
            window.bits |= 1 << (window.top - counter)
        window.bits &= (1 << WINDOW) - 1
        window.seq = max(window.seq, seq)

    def _use(self, key: Key) -> _Window:
        """Return the window of a key, and mark it as used. It is created if it does not exist."""
        sender = _sender(key)
        own = self._windows.get(sender)
        if own is None:
            own = self._windows[sender] = OrderedDict()
        self._windows.move_to_end(sender)
        window = own.get(key)
        if window is not None:
            own.move_to_end(key)
            return window
        window = own[key] = _Window()
        self._count += 1
        if len(own) > WINDOWS_EACH_MAX:
            own.popitem(last=False)
            self._count -= 1
        elif self._count > WINDOWS_MAX:
            oldest = next(iter(self._windows))
            self._windows[oldest].popitem(last=False)
            self._count -= 1
            if not self._windows[oldest]:
                del self._windows[oldest]
        return window

    def save(self) -> bytes:
        """Encode all windows, at a clean stop. The layout, with sizes in bytes:

        magic 'RW' | version 1 | 1 | n 4 | windows | SHA-256 32
        window: n_parts 1 | parts (length byte each) | top 8 | seq 8 | bits 128
        """
        out = [_MAGIC, b"\x01", struct.pack(">I", self._count)]
        for key, window in (item for own in self._windows.values() for item in own.items()):
            parts = b"".join(bytes([len(part)]) + part for part in key)
            out.append(bytes([len(key)]) + parts + struct.pack(">QQ", window.top, window.seq))
            out.append(window.bits.to_bytes(WINDOW // 8, "big"))
        data = b"".join(out)
        return data + hashlib.sha256(data).digest()

    def restore(self, data: bytes | None) -> None:
        """Load the windows that the last run saved. Damaged data counts as an unclean stop.

        :param data: what `save` returned; empty after an unclean stop,
            and None at the first start of the node
        """
        if data is None:
            return
        try:
            clean = self._read(data)
        except FrameRejected:
            self._windows.clear()
            self._count = 0
            clean = False
        self._guarded = not clean

    def _read(self, data: bytes) -> bool:
        if len(data) < 40 or hashlib.sha256(data[:-32]).digest() != data[-32:]:
            raise FrameRejected("format", "replay windows")
        reader = Reader(data[:-32])
        if reader.take(3) != _MAGIC:
            raise FrameRejected("version", "replay windows")
        clean, count = reader.unpack(">BI")
        for _ in range(min(count, WINDOWS_MAX)):
            (n_parts,) = reader.unpack(">B")
            key = tuple(reader.take(reader.unpack(">B")[0]) for _ in range(n_parts))
            top, seq = reader.unpack(">QQ")
            if len(key) < 3:
                raise FrameRejected("format", "replay windows")
            window = self._use(key)
            window.top = top
            window.seq = seq
            window.bits = int.from_bytes(reader.take(WINDOW // 8), "big")
        return bool(clean)

    def fingerprint(self) -> bytes:
        """Return a digest of the whole state."""
        return hashlib.sha256(self.save() + repr(sorted(self._proven.items())).encode()).digest()
