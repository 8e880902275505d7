"""Reads the messages of a NATS connection, and hands each to its handler in the same step of the event loop.

nats-py passes a message through a stream, a parser task, a queue and a task for each subscription. That takes
longer than the way through the server. So messages are taken from the socket here, and only the other
commands go on to nats-py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from meshfold_core.ports.transport import Message
from meshfold_mesh.transport.arrivals import ArrivalTimes

__all__ = ("MessageReader",)

#: Bytes that are read from the socket at once.
READ_BYTES: Final = 128 * 1024
#: The longest command, and the largest message. No server sends more.
LINE_BYTES_MAX: Final = 1024 * 1024
MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024
#: Larger headers of a stored message are padding, which would take space in the store without being counted.
STORED_HEADERS_BYTES_MAX = 512
_VERSION: Final = "NATS/1.0"
_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})


class MessageReader(asyncio.BufferedProtocol):
    """Splits the bytes of one socket into messages and other commands.

    :param inner: gets the other commands, and everything else that happens to the socket
    :param deliver: gets the id of the subscription and the message, in the order of the connection;
        it must not raise
    :param malformed: called for a message that a peer made unreadable; only this message is lost
    :param abort: called if the server breaks the protocol
    :param heard: called whenever bytes have arrived, also in the middle of a message
    """

    def __init__(
        self,
        inner: asyncio.Protocol,
        deliver: Callable[[bytes, Message], None],
        malformed: Callable[[str], None],
        abort: Callable[[], None],
        heard: Callable[[], None] = lambda: None,
    ) -> None:
        self._heard = heard
        self.arrivals = ArrivalTimes()
        self._inner = inner
        self._deliver = deliver
        self._malformed = malformed
        self._abort = abort
        self._buffer = memoryview(bytearray(READ_BYTES))
        #: the start of an incomplete command, and how many bytes it lacks at least
        self._partial = bytearray()
        self._missing = 0

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return where asyncio puts the next bytes."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Handle the bytes that asyncio has read."""
        self._heard()
        self.arrivals.note_bytes()
        self.feed(self._buffer[:nbytes])

    def feed(self, chunk: bytes | memoryview) -> None:
        """Handle the next bytes of the connection."""
        if self._partial:
            self.arrivals.note_part()
            self._partial += chunk
            self._missing -= len(chunk)
            if self._missing > 0:
                return
            data = bytes(self._partial)
            self._partial = bytearray()
        else:
            data = bytes(chunk)
        try:
            self._partial += data[self._commands(data) :]
        except ValueError:
            self._abort()

    def _commands(self, data: bytes) -> int:
        """Handle the complete commands, and return where the rest begins.

        :raises ValueError: if it is unknown where a command ends
        """
        at = self._missing = 0
        while (line_end := data.find(b"\r\n", at)) >= 0:
            body = line_end + 2
            # Only spaces separate: a peer may put other white space in a subject.
            words = data[at:line_end].split(b" ")
            if words[0] not in (b"MSG", b"HMSG"):
                self._inner.data_received(data[at:body])
                at = body
                continue
            size = int(words.pop())
            if not 0 <= size <= MESSAGE_BYTES_MAX:
                raise ValueError("impossible size")
            if body + size + 2 > len(data):
                self._missing = body + size + 2 - len(data)
                self.arrivals.begin()
                return at
            self._message(words, data[body : body + size])
            at = body + size + 2
        if len(data) - at > LINE_BYTES_MAX:
            raise ValueError("a line without end")
        return at

    def _message(self, words: list[bytes], body: bytes) -> None:
        try:
            headers = _NO_HEADERS
            size = 0
            if words[0] == b"HMSG" and (size := int(words.pop())):
                if size > STORED_HEADERS_BYTES_MAX and words[-1].startswith(b"$JS.ACK."):
                    raise ValueError("headers that no entry has")
                headers = _parse_headers(body[:size])
                body = body[size:]
            sid = words[2]
            reply = words[3].decode() if len(words) > 3 else ""
            message = Message(words[1].decode(), body, reply, headers, size)
        except (ValueError, IndexError) as error:
            self._malformed(f"malformed message dropped: {type(error).__name__}")
            if len(words) > 3 and words[3].startswith(b"$JS.ACK."):
                # It is stored, so a reader that misses its number would ask for it without end.
                self._deliver(words[2], Message("", b"", words[3].decode("latin-1")))
        else:
            self._deliver(sid, message)

    def eof_received(self) -> bool | None:
        """Pass it on."""
        return self._inner.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass it on."""
        self._inner.connection_lost(exc)

    def pause_writing(self) -> None:
        """Pass it on."""
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        """Pass it on."""
        self._inner.resume_writing()


def _parse_headers(block: bytes) -> dict[str, str]:
    """Parse a header block. The status in its first line becomes `Status` and `Description`.

    :raises ValueError: if it is malformed
    """
    first, *lines = block.decode().split("\r\n")
    if not first.startswith(_VERSION) or len(lines) < 2:
        raise ValueError("malformed header block")
    fields = (line.partition(":") for line in lines if line)
    headers = {key.strip(): value.strip() for key, _, value in fields}
    status, _, description = first.removeprefix(_VERSION).strip().partition(" ")
    if status:
        headers["Status"] = status
    if description:
        headers["Description"] = description
    return headers
