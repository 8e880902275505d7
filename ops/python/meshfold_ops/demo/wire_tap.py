"""A TCP proxy between the nodes of `meshfold up` and the NATS server, which looks for plaintext payloads.

The payloads of each route contain a random marker. The marker of an encrypted route must never appear. The
marker of the one plaintext route must appear, which proves that the tap works.
"""

import asyncio
import contextlib
import re
from collections.abc import Iterable
from functools import partial

from meshfold_core.concurrency.scope import Scope

__all__ = ("MessageCounter", "WireTap")

CHUNK_BYTES = 65_536
#: The longest protocol line, as at the server.
LINE_BYTES_MAX = 65_536
_CARRIES = (b"PUB ", b"HPUB ", b"MSG ", b"HMSG ")


class MessageCounter:
    """Counts the messages in one direction of a NATS connection. It skips payloads by their length."""

    def __init__(self) -> None:
        self._line = b""
        self._skip = 0

    def feed(self, chunk: bytes) -> int:
        """Process the next bytes. Return how many messages begin in them."""
        count = 0
        at = 0
        while at < len(chunk):
            if self._skip:
                step = min(self._skip, len(chunk) - at)
                self._skip -= step
                at += step
                continue
            end = chunk.find(b"\n", at)
            if end < 0:
                self._line = (self._line + chunk[at:])[-LINE_BYTES_MAX:]
                break
            line = self._line + chunk[at:end]
            self._line = b""
            at = end + 1
            size = line.rsplit(None, 1)[-1] if line.startswith(_CARRIES) else b""
            if size.isdigit():
                count += 1
                self._skip = int(size) + len(b"\r\n")
        return count


class WireTap:
    """The proxy.

    :param marks: the markers of the encrypted routes
    :param control: the marker of the plaintext route
    """

    def __init__(self, marks: Iterable[str], control: str) -> None:
        encrypted = sorted(marks)
        self._needle = re.compile(b"|".join(re.escape(text.encode()) for text in (*encrypted, control)))
        self._control = control.encode()
        self._keep = max(len(text) for text in (*encrypted, control)) - 1
        self.frames_seen = 0
        self.plaintext_found = 0
        self.control_found = 0
        self._scope: Scope | None = None
        self.target_port = 0

    async def start(self, target_port: int) -> str:
        """Listen on a free port. Return the URL for the nodes."""
        self.target_port = target_port
        scope = self._scope = Scope("wire tap")
        server = await asyncio.start_server(partial(self._accept, scope.child("connections")), "127.0.0.1", 0)
        scope.defer(server.close)
        return f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _accept(self, scope: Scope, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            up_reader, up_writer = await asyncio.open_connection("127.0.0.1", self.target_port)
        except OSError:
            writer.close()
            return
        scope.isolate("passing on", self._pass(reader, up_writer))
        scope.isolate("passing on", self._pass(up_reader, writer))

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tail = b""
        counter = MessageCounter()
        try:
            while chunk := await reader.read(CHUNK_BYTES):
                self.frames_seen += counter.feed(chunk)
                tail = self._look(tail, chunk)
                writer.write(chunk)
                await writer.drain()
        except OSError, asyncio.CancelledError:
            pass
        finally:
            with contextlib.suppress(OSError, RuntimeError):
                writer.close()

    def _look(self, tail: bytes, chunk: bytes) -> bytes:
        """Count the marks in a chunk. Return the end of it, which may have the beginning of a mark."""
        seen = tail + chunk
        for match in self._needle.finditer(seen):
            # A mark that ends in the tail was counted before.
            if match.end() > len(tail):
                if match[0] == self._control:
                    self.control_found += 1
                else:
                    self.plaintext_found += 1
        return seen[-self._keep :]

    async def stop(self) -> None:
        """Close all connections."""
        if self._scope is not None:
            await self._scope.close()
