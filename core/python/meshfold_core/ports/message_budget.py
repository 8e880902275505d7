"""Limits the memory for one message of an external system. The limits are in `core/src/decoder/budget.rs`."""

import zlib
from typing import Final

from meshfold_core.errors import TooLarge
from meshfold_native import DecoderBudget

__all__ = ("MESSAGE_BYTES_MAX", "MessageBudget", "engine_of")

MESSAGE_BYTES_MAX: Final = DecoderBudget.MESSAGE_BYTES_MAX
#: The compressed streams of one message, whether they are nested or consecutive.
STREAMS_MAX: Final = 64


class MessageBudget:
    """The budget of the message that a source is decoding. A source gets it as `Setup.budget`.

    Decompression, parsing and all readings of a message draw on it. After `TooLarge`, return one reading with
    the quality `refused` for the whole message. `docs/reference/limits.md` lists the limits.

    >>> import gzip
    >>> from meshfold.connectors import MessageBudget
    >>> budget, message = MessageBudget(), gzip.compress(b"21.5")
    >>> budget.begin(len(message))
    >>> budget.decompress(message)
    b'21.5'
    """

    def __init__(self) -> None:
        self._engine = DecoderBudget()
        self._streams = 0
        self._decompressed_bytes = 0

    def begin(self, size_bytes: int) -> None:
        """Start the budget of the next message.

        :raises TooLarge: if the message has more than 8 MiB
        """
        self._engine.begin()
        self._streams = 0
        self._decompressed_bytes = 0
        _check(self._engine.admit(size_bytes))

    def charge(self, size_bytes: int = 0, values: int = 0) -> None:
        """Account for data before it is built from the message.

        :param size_bytes: the size of its strings and bytes
        :param values: the number of its objects, fields and list items
        :raises TooLarge: if the message has exceeded a limit, now or earlier
        """
        _check(self._engine.charge(size_bytes, values))

    def decompress(self, data: bytes) -> bytes:
        """Decompress gzip, zlib or raw DEFLATE.

        :raises TooLarge: if all calls for the message together produce more than 8 MiB, or read more than 64
            compressed streams
        :raises ValueError: if the data is damaged or incomplete
        """
        parts: list[bytes] = []
        while data:
            self._streams += 1
            if self._streams > STREAMS_MAX:
                _check(f"it has more than {STREAMS_MAX} compressed streams; compress it once")
            self.charge()
            is_zlib = data[0] & 15 == zlib.DEFLATED and int.from_bytes(data[:2]) % 31 == 0
            has_header = is_zlib or data.startswith(b"\x1f\x8b")
            stream = zlib.decompressobj(32 + zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS)
            try:
                parts.append(stream.decompress(data, MESSAGE_BYTES_MAX + 1 - self._decompressed_bytes))
            except zlib.error as error:
                raise ValueError(f"it cannot be decompressed: {error}") from None
            self._decompressed_bytes += len(parts[-1])
            _check(self._engine.admit(self._decompressed_bytes))
            if not stream.eof:
                raise ValueError("its compressed data is incomplete")
            # Some senders pad their data.
            data = stream.unused_data.lstrip(b"\0\r\n ")
        return b"".join(parts)


def engine_of(budget: MessageBudget) -> DecoderBudget:
    """Return the counters that the engine's decoder shares with a budget."""
    return budget._engine  # pyright: ignore[reportPrivateUsage] # it is not part of the public class


def _check(exceeded: str | None) -> None:
    if exceeded is not None:
        raise TooLarge(exceeded, item="message")
