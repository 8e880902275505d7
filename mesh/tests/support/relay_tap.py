"""`RelayTap`: a client of the simulated relay that has no key, and records and sends anything."""

import asyncio
from typing import Final

from meshfold_security.tunnel import HELLO

RELAY_URL: Final = "nats://relay:4222"


class RelayTap(asyncio.Protocol):
    def __init__(self) -> None:
        #: the subjects and messages of the other clients
        self.recorded: list[tuple[str, bytes]] = []
        self._transport: asyncio.Transport | None = None
        self._buffer = b""

    async def connect(self) -> RelayTap:
        """Connect, unless it is connected."""
        if self._transport is None or self._transport.is_closing():
            self._buffer = b""
            self._transport, _ = await asyncio.get_running_loop().create_connection(
                lambda: self, "relay", 4222
            )
            self._write(b'CONNECT {"verbose":false,"echo":false}\r\nSUB mflink.> 1\r\n')
        return self

    @property
    def hellos(self) -> list[tuple[str, bytes]]:
        return [message for message in dict.fromkeys(self.recorded) if message[1].startswith(HELLO)]

    def publish(self, subject: str, data: bytes) -> None:
        self._write(b"PUB %b %d\r\n%b\r\n" % (subject.encode(), len(data), data))

    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while b"\r\n" in self._buffer:
            line, _, rest = self._buffer.partition(b"\r\n")
            if line.startswith(b"MSG "):
                _, subject, *_, size = line.split()
                if len(rest) < int(size) + 2:
                    return
                self.recorded.append((subject.decode(), rest[: int(size)]))
                rest = rest[int(size) + 2 :]
            elif line == b"PING":
                self._write(b"PONG\r\n")
            self._buffer = rest
