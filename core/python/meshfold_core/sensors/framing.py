"""Message framing for byte streams.

Memory use is bounded, and invalid data is skipped up to the next valid message.
"""

import binascii
from collections.abc import Callable
from typing import Final, Protocol

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.errors import WiringError

__all__ = ("DelimitedMessageBuffer", "FrameAssembler", "Framer", "crc16")

#: Default limit of a message, in bytes.
MESSAGE_BYTES_MAX: Final = 4096


class Framer(Protocol):
    """Splits received bytes into messages."""

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes, and return the messages that they complete."""
        ...


class DelimitedMessageBuffer:
    """Splits bytes at a delimiter. A message longer than `max_bytes` is discarded and counted.

    :raises WiringError: for an empty delimiter or a limit below 1
    """

    def __init__(self, delimiter: bytes = b"\n", max_bytes: int = MESSAGE_BYTES_MAX) -> None:
        if not delimiter or max_bytes < 1:
            raise WiringError(
                "the delimiter is empty or max_bytes is below 1",
                fix="use a delimiter of at least one byte and a limit of at least 1",
                item="delimiter",
            )
        self._delimiter = delimiter
        self._max_bytes = max_bytes
        self._held = b""
        self._skipping = False
        #: Number of messages above the limit.
        self.oversize = 0

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes, and return the messages that they complete, without delimiters."""
        *ended, self._held = (self._held + data).split(self._delimiter)
        messages: list[bytes] = []
        for message in ended:
            if self._skipping:
                self._skipping = False
            elif len(message) > self._max_bytes:
                self.oversize += 1
            else:
                messages.append(message)
        self._shorten()
        return messages

    def _shorten(self) -> None:
        """Discard bytes that can no longer become a message, but keep a possible beginning of a delimiter."""
        keep = len(self._delimiter) - 1
        if not self._skipping and len(self._held) > self._max_bytes + keep:
            self._skipping = True
            self.oversize += 1
        if self._skipping:
            self._held = self._held[len(self._held) - keep :] if keep else b""


def crc16(data: bytes) -> int:
    """Return the CRC-16/CCITT-FALSE checksum: polynomial 0x1021, initial value 0xFFFF, not reflected."""
    return binascii.crc_hqx(data, 0xFFFF)


class FrameAssembler:
    """Frames with a start marker, a length of 2 bytes (big-endian), the payload, and a checksum of 2 bytes.

    After garbage, an oversized frame or a bad checksum, the search resumes one byte later, so a false start
    marker inside a payload cannot hide a later frame.

    :param start: the start marker
    :param max_bytes: the largest payload, 1 to 65535
    :param checksum: computes the checksum over length and payload
    :raises WiringError: for an empty start marker or a limit out of range
    """

    def __init__(
        self,
        start: bytes = b"\xaa\x55",
        max_bytes: int = MESSAGE_BYTES_MAX,
        checksum: Callable[[bytes], int] = crc16,
    ) -> None:
        require_plain("a framer", checksum)
        if not start or not 1 <= max_bytes <= 0xFFFF:
            raise WiringError(
                "the start marker is empty or max_bytes is out of range",
                fix="use a marker of at least one byte and a limit of 1 to 65535",
                item="start",
            )
        self._start = start
        self._max_bytes = max_bytes
        self._checksum = checksum
        self._held = b""
        #: Number of bytes that did not belong to a frame.
        self.skipped_bytes = 0
        #: Number of frames with a wrong checksum or length.
        self.damaged = 0

    def frame(self, payload: bytes) -> bytes:
        """Return the frame of a payload, for the sender.

        :raises ValueError: if the payload is above the limit
        """
        if len(payload) > self._max_bytes:
            raise ValueError(f"the payload has {len(payload)} bytes; use at most {self._max_bytes}")
        body = len(payload).to_bytes(2, "big") + payload
        return self._start + body + self._checksum(body).to_bytes(2, "big")

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes, and return the payloads of the frames that they complete."""
        self._held += data
        payloads: list[bytes] = []
        while True:
            self._find_start()
            end = self._end()
            if end is None:
                return payloads
            body = self._held[len(self._start) : end - 2]
            given = self._held[end - 2 : end]
            if end and self._checksum(body).to_bytes(2, "big") == given:
                payloads.append(body[2:])
                self._held = self._held[end:]
                continue
            self.damaged += 1
            self._skip(1)

    def _find_start(self) -> None:
        at = self._held.find(self._start)
        if at < 0:
            # Keep the last bytes if they may be the beginning of a marker.
            at = len(self._held)
            for keep in range(min(len(self._start) - 1, len(self._held)), 0, -1):
                if self._start.startswith(self._held[-keep:]):
                    at = len(self._held) - keep
                    break
        self._skip(at)

    def _skip(self, count: int) -> None:
        self._held = self._held[count:]
        self.skipped_bytes += count

    def _end(self) -> int | None:
        """Return the end of the first frame. None if it is not complete, 0 if its length is not valid."""
        body = len(self._start) + 2
        if len(self._held) < body:
            return None
        length = int.from_bytes(self._held[len(self._start) : body], "big")
        if length > self._max_bytes:
            return 0
        return body + length + 2 if len(self._held) >= body + length + 2 else None
