"""An incremental parser for the NATS client protocol.

`CommandReader` splits the bytes from a client into commands, and buffers an incomplete one until the rest
arrives.
"""

from collections.abc import Iterator

from meshfold_testing.broker.errors import ProtocolViolation
from meshfold_testing.broker.limits import BrokerLimits
from meshfold_testing.broker.router import Packet

__all__ = ("CommandReader",)


class CommandReader:
    """The parser of one connection."""

    def __init__(self, limits: BrokerLimits) -> None:
        self._limits = limits
        #: the start of an incomplete command, and how many bytes it lacks at least
        self._partial = bytearray()
        self._missing = 0

    def read(self, data: bytes) -> Iterator[Packet | tuple[bytes, bytes]]:
        """Yield the commands that these bytes complete: a published message, or a verb with its arguments.

        :raises ProtocolViolation: if a command is malformed or too large
        """
        if self._partial:
            self._partial += data
            self._missing -= len(data)
            if self._missing > 0:
                return
            data = bytes(self._partial)
            self._partial.clear()
        start = 0
        self._missing = 0
        while (line_end := data.find(b"\r\n", start)) >= 0:
            verb, _, arguments = data[start:line_end].replace(b"\t", b" ").partition(b" ")
            verb = verb.upper()
            self._check_line(len(arguments))
            body = line_end + 2
            if verb not in (b"PUB", b"HPUB"):
                start = body
                yield verb, arguments
                continue
            subject, reply, headers_size, size = self._message_line(arguments, has_headers=verb == b"HPUB")
            end = body + size
            if end + 2 > len(data):
                self._missing = end + 2 - len(data)
                break
            if data[end : end + 2] != b"\r\n":
                raise ProtocolViolation("Unknown Protocol Operation")
            start = end + 2
            yield Packet(subject, reply, data[body : body + headers_size], data[body + headers_size : end])
        else:
            self._check_line(len(data) - start - len(b"CONNECT \r"))
        self._partial += data[start:]

    def _check_line(self, size_bytes: int) -> None:
        if size_bytes > self._limits.line_bytes:
            raise ProtocolViolation("maximum control line exceeded")

    def _message_line(self, arguments: bytes, *, has_headers: bool) -> tuple[bytes, bytes, int, int]:
        """Return the subject, the reply subject, the size of the headers and the whole size."""
        words = [word for word in arguments.split(b" ") if word]
        try:
            size = int(words.pop())
            headers_size = int(words.pop()) if has_headers else 0
        except ValueError, IndexError:
            raise ProtocolViolation from None
        if not 0 <= headers_size <= size or len(words) not in (1, 2):
            raise ProtocolViolation
        if size > self._limits.payload_bytes:
            raise ProtocolViolation("Maximum Payload Violation")
        return words[0], words[1] if len(words) == 2 else b"", headers_size, size
