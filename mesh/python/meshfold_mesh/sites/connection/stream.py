"""The two directions of a reliable stream over a path that loses and reorders packets.

Segments are delivered exactly once and in order. There is no retransmission timer: a segment counts as lost
only when the peer acknowledges a later packet without it. A path that is merely slow or down therefore causes
no retransmissions. All channels share one stream, which keeps repair and compression simple. Segments are
compressed with deflate, because Python's streaming decompressor for zstd cannot limit what a hostile segment
inflates to.
"""

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_mesh.sites.connection.packets import SPAN_MAX, Acknowledgement, Segment
from meshfold_mesh.sites.connection.window import WINDOW_BYTES_MAX, LinkCongestionWindow

__all__ = ("InboundStream", "OutboundStream")

#: Segments are acknowledged immediately once this many bytes have arrived, and otherwise after this delay.
ACKNOWLEDGE_BYTES: Final = 1024
ACKNOWLEDGE_MS: Final = 2500
#: The maximum bytes of out-of-order segments that are buffered.
HELD_BYTES_MAX: Final = 2 * WINDOW_BYTES_MAX
#: The multiple of the window that may be in flight when an urgent segment is sent.
URGENT_WINDOW: Final = 1.5
BODY_BYTES_MAX: Final = 64 * 1024
#: Raw deflate with an 8 KiB window. Each flush ends with the same four bytes, which are not sent (as in RFC
#: 7692).
_DEFLATE_BITS: Final = -13
_FLUSH_END: Final = b"\0\0\xff\xff"


@dataclass(slots=True)
class _Flight:
    segment: Segment
    #: the counter of the last packet that carried the segment, and when it was sent
    packet: int
    sent_ms: int
    alone: bool
    lost: bool = False


class OutboundStream:
    """The segments that the other end has not acknowledged."""

    def __init__(self) -> None:
        self.window = LinkCongestionWindow()
        self._deflater = zlib.compressobj(wbits=_DEFLATE_BITS, memLevel=5)
        self._next = 0
        #: by number, in that order
        self._flights: dict[int, _Flight] = {}
        self._flight_bytes = 0

    def has_room(self, now_ms: int, *, urgent: bool) -> bool:
        """Return whether a new segment may be sent.

        An urgent one need not wait for the acknowledgement of others.
        """
        window_bytes = self.window.size_bytes(now_ms) * (URGENT_WINDOW if urgent else 1)
        span = self._next - next(iter(self._flights), self._next)
        return span < SPAN_MAX and self._flight_bytes < window_bytes

    def new_segment(self, body: bytes, *, deflate: bool) -> Segment:
        """Return the next segment. With `deflate`, it is compressed in the context of earlier segments."""
        if deflate:
            body = self._deflater.compress(body) + self._deflater.flush(zlib.Z_SYNC_FLUSH)
            body = body.removesuffix(_FLUSH_END)
        self._next += 1
        return Segment(self._next - 1, deflate, body)

    def sent(self, segment: Segment, packet: int, now_ms: int) -> None:
        """Record that a new or lost segment was sent in the packet with this counter."""
        alone = not self._flights
        if segment.number not in self._flights:
            self._flight_bytes += len(segment.body)
        self._flights[segment.number] = _Flight(segment, packet, now_ms, alone)

    def lost(self) -> list[Segment]:
        """Return the segments that have to be sent again."""
        return [flight.segment for flight in self._flights.values() if flight.lost]

    def oldest_ms(self) -> int | None:
        """Return when the oldest segment that may still arrive was sent; None if there is none."""
        return min((flight.sent_ms for flight in self._flights.values() if not flight.lost), default=None)

    def take(self, acknowledgement: Acknowledgement, now_ms: int) -> None:
        """Discard the acknowledged segments, and detect the lost ones."""
        seen, missing, bits = acknowledgement
        held = int.from_bytes(bits, "little")
        delivered_bytes = 0
        for number, flight in list(self._flights.items()):
            if number < missing or (number > missing and held >> (number - missing - 1) & 1):
                size_bytes = len(self._flights.pop(number).segment.body)
                delivered_bytes += size_bytes
                if flight.packet == seen and size_bytes >= ACKNOWLEDGE_BYTES:
                    self.window.measured(now_ms - flight.sent_ms, alone=flight.alone)
            elif flight.packet <= seen:
                flight.lost = True
        if delivered_bytes:
            self._flight_bytes -= delivered_bytes
            self.window.delivered(delivered_bytes, now_ms)


class InboundStream:
    """The segments that have arrived ahead of a missing one, and what has to be acknowledged."""

    def __init__(self) -> None:
        self._inflater = zlib.decompressobj(_DEFLATE_BITS)
        self._seen = 0
        self._missing = 0
        self._held: dict[int, Segment] = {}
        self._held_bytes = 0
        self._unacknowledged_bytes = 0
        #: when the next acknowledgement is due; None if none is
        self.due_ms: int | None = None

    def saw(self, packet: int) -> None:
        """Record that the packet with this counter has arrived."""
        self._seen = max(self._seen, packet)

    def take(self, segment: Segment, now_ms: int) -> None:
        """Accept a segment.

        A segment that does not fit is dropped. It is not acknowledged, so the peer retransmits it.
        """
        ahead = segment.number - self._missing
        self._unacknowledged_bytes += len(segment.body)
        if ahead or self._held or self._unacknowledged_bytes >= ACKNOWLEDGE_BYTES:
            self.due_ms = now_ms
        elif self.due_ms is None:
            self.due_ms = now_ms + ACKNOWLEDGE_MS
        fits = ahead == 0 or (0 < ahead < SPAN_MAX and self._held_bytes < HELD_BYTES_MAX)
        if fits and segment.number not in self._held:
            self._held[segment.number] = segment
            self._held_bytes += len(segment.body)

    def ready(self) -> Iterator[Segment]:
        """Remove and yield the segments that are next in order. Call `body_of` for each."""
        while (segment := self._held.pop(self._missing, None)) is not None:
            self._missing += 1
            self._held_bytes -= len(segment.body)
            yield segment

    def body_of(self, segment: Segment) -> bytes:
        """Return the body that was passed to `new_segment`.

        :raises FrameRejected: with reason `decode` or `limit` if the peer violates the protocol
        """
        if not segment.deflated:
            return segment.body
        if self._inflater.eof:
            raise FrameRejected("decode", "a segment after the end of the stream")
        try:
            body = self._inflater.decompress(segment.body + _FLUSH_END, BODY_BYTES_MAX)
        except zlib.error as error:
            raise FrameRejected("decode", str(error)) from None
        if len(body) >= BODY_BYTES_MAX:
            raise FrameRejected("limit", "a segment that inflates too much")
        return body

    def acknowledge(self) -> Acknowledgement:
        """Return the acknowledgement for a packet that is sent now."""
        self._unacknowledged_bytes = 0
        self.due_ms = None
        held = sum(1 << (number - self._missing - 1) for number in self._held)
        return Acknowledgement(
            self._seen, self._missing, held.to_bytes((held.bit_length() + 7) // 8, "little")
        )
