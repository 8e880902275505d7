"""Simulated TCP between machines.

A connection delivers all bytes in order. While a machine is disconnected, its bytes are held back and neither
end is notified, as with an unplugged cable.
"""

import asyncio
import errno
import hashlib
import random
import socket
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from meshfold_testing.machine.event_loop import EventLoop
from meshfold_testing.machine.scheduler import Machine, Scheduler

__all__ = ("Network",)

#: The seed chooses how long bytes take on a healthy link.
LATENCY_NS: Final = (100_000, 300_000)
#: What the systems at both ends buffer. Only bytes beyond it count as waiting for the socket.
SYSTEM_BUFFER_BYTES: Final = 1024 * 1024
HIGH_WATER_BYTES: Final = 64 * 1024
#: On a slow link, large writes arrive in pieces.
SEGMENT_BYTES: Final = 16 * 1024
#: Seconds between two attempts to connect to a disconnected machine, and their number.
CONNECT_RETRY_S: Final = 1.0
CONNECT_TRIES: Final = 127
_THIS_MACHINE: Final = ("localhost", "127.0.0.1", "::1")
_FIRST_FREE_PORT: Final = 49152


class _Segment(NamedTuple):
    arrives_ns: int
    #: empty for the end of the connection
    data: bytes


class _Address(NamedTuple):
    """Stands for a listening socket."""

    host: str
    port: int

    def getsockname(self) -> tuple[str, int]:
        return self.host, self.port


class Network:
    """The machines that can be reached, by name, and the ports at which they listen."""

    def __init__(self, scheduler: Scheduler, seed: int) -> None:
        self.scheduler = scheduler
        self.machines: dict[str, Machine] = {}
        self.servers: dict[_Address, _Server] = {}
        #: an ordered set of the sockets whose bytes are held back by a network partition
        self.stalled: dict[_Socket, None] = {}
        #: how many segments are in flight on a healthy link
        self.in_flight = 0
        #: over the time, the way and the size of all that has arrived
        self.hash = hashlib.sha256()
        self._random = random.Random(f"{seed} network")

    def reconnect(self) -> None:
        """Deliver the bytes that were held back by a network partition that has healed."""
        stalled = self.stalled
        self.stalled = {}
        for sender in stalled:
            sender.carry()

    def arrival_ns(self, sender: Machine, receiver: Machine, size: int) -> int:
        """Return the arrival time of `size` bytes that are sent now. They occupy a slow link until then."""
        at_ns = self.scheduler.now_ns
        if sender is not receiver:
            for machine, direction in ((sender, "out"), (receiver, "in")):
                machine.network_bytes += size
                if machine.bandwidths:
                    at_ns = max(at_ns, machine.busy_until_ns.get(direction, 0))
                    at_ns += int(size * 1e9 / min(machine.bandwidths))
                    machine.busy_until_ns[direction] = at_ns
                at_ns += sum(machine.delays)
        return at_ns + self._random.randrange(*LATENCY_NS)

    def listen(self, loop: EventLoop, new_protocol: Callable[[], Any], port: int) -> asyncio.AbstractServer:
        """Accept connections at a port of the loop's machine. 0 chooses a free one."""
        address = _Address(loop.process.machine.name, port or _FIRST_FREE_PORT)
        while address in self.servers:
            if port:
                raise OSError(errno.EADDRINUSE, f"port {port} of {address.host} is in use")
            address = _Address(address.host, address.port + 1)
        server = self.servers[address] = _Server(self, loop, new_protocol, address)
        loop.process.sockets[server] = server.close
        return server

    async def connect(
        self, loop: EventLoop, new_protocol: Callable[[], Any], host: str, port: int
    ) -> tuple[asyncio.Transport, Any]:
        """Connect to a port of a machine. Raises `OSError` as the system would."""
        here = loop.process.machine
        there = here if host in _THIS_MACHINE else self.machines.get(host)
        if there is None:
            raise socket.gaierror(socket.EAI_NONAME, f"the simulation has no machine named {host}")
        await self._handshake(here, there)
        server = self.servers.get(_Address(there.name, port))
        if server is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"nothing listens at {host}:{port}")
        client = _Socket(self, loop)
        accepted = _Socket(self, server.loop)
        client.peer = accepted
        accepted.peer = client
        accepted.accepted_by = server
        server.loop.call_soon(lambda: accepted.open(server.new_protocol()))
        protocol = new_protocol()
        client.open(protocol)
        return client, protocol

    async def _handshake(self, here: Machine, there: Machine) -> None:
        for _ in range(CONNECT_TRIES):
            if not _is_disconnected(here, there) and not _is_disconnected(there, here):
                await asyncio.sleep(2 * (self.arrival_ns(here, there, 0) - self.scheduler.now_ns) / 1e9)
                return
            await asyncio.sleep(CONNECT_RETRY_S)
        raise TimeoutError(errno.ETIMEDOUT, f"{there.name} does not answer")


def _is_disconnected(sender: Machine, receiver: Machine) -> bool:
    return sender is not receiver and (
        "out" in sender.blocked_directions or "in" in receiver.blocked_directions
    )


@dataclass(eq=False)
class _Server(asyncio.AbstractServer):
    network: Network
    loop: EventLoop
    new_protocol: Callable[[], Any]
    address: _Address

    def _clients(self) -> list[_Socket]:
        sockets = self.loop.process.sockets
        return [own for own in sockets if isinstance(own, _Socket) and own.accepted_by is self]

    @property
    def sockets(self) -> tuple[_Address]:
        return (self.address,)

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self.loop

    def is_serving(self) -> bool:
        return self.network.servers.get(self.address) is self

    def close(self) -> None:
        if self.is_serving():
            del self.network.servers[self.address]

    def close_clients(self) -> None:
        for client in self._clients():
            client.close()

    def abort_clients(self) -> None:
        for client in self._clients():
            client.abort()

    async def start_serving(self) -> None:
        """It serves from the start."""

    async def serve_forever(self) -> None:
        try:
            await self.loop.create_future()
        finally:
            self.close()

    async def wait_closed(self) -> None:
        """It closes at once."""


class _Socket(asyncio.Transport):
    """One end of a connection."""

    peer: _Socket
    accepted_by: _Server | None = None

    def __init__(self, network: Network, loop: EventLoop) -> None:
        super().__init__()
        self._network = network
        self._loop = loop
        self._machine = loop.process.machine
        self._protocol: Any = None
        self._sent: deque[_Segment] = deque()
        #: what has arrived, and the protocol has not got yet
        self._arrived: deque[bytes] = deque()
        #: bytes that were written here, and not yet read at the other end
        self._unread_bytes = 0
        self._high_water = HIGH_WATER_BYTES
        self._is_writing_paused = False
        self._is_reading = True
        self._is_closing = False
        self._has_sent_end = False
        loop.process.sockets[self] = self.abort

    def open(self, protocol: Any) -> None:
        """Give the connection to its protocol."""
        self._protocol = protocol
        protocol.connection_made(self)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        ends = {"sockname": self, "peername": self.peer}
        return (ends[name]._machine.name, 0) if name in ends else default

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    # Sending

    def write(self, data: Any) -> None:
        if self._has_sent_end or not data:
            return
        data = bytes(data)
        is_slow = self._machine.bandwidths or self.peer._machine.bandwidths
        size = SEGMENT_BYTES if is_slow else len(data)
        for at in range(0, len(data), size):
            self._send(data[at : at + size])
        self._unread_bytes += len(data)
        if not self._is_writing_paused and self.get_write_buffer_size() > self._high_water:
            self._is_writing_paused = True
            self._protocol.pause_writing()

    def _send(self, data: bytes) -> None:
        network = self._network
        arrives_ns = network.arrival_ns(self._machine, self.peer._machine, len(data))
        self._sent.append(_Segment(arrives_ns, data))
        if len(self._sent) == 1:
            self._carry_at(arrives_ns)

    def _carry_at(self, due_ns: int) -> None:
        self._network.in_flight += 1
        self._network.scheduler.call_at(due_ns, self._on_due)

    def _on_due(self) -> None:
        self._network.in_flight -= 1
        self.carry()

    def carry(self) -> None:
        """Hand over the segments that have arrived, unless the machines are disconnected."""
        network = self._network
        peer = self.peer
        sent = self._sent
        if _is_disconnected(self._machine, peer._machine):
            network.stalled[self] = None
            return
        now_ns = network.scheduler.now_ns
        while sent and sent[0].arrives_ns <= now_ns:
            data = sent.popleft().data
            network.hash.update(f"{now_ns} {self._machine.name} {peer._machine.name} {len(data)}".encode())
            peer._arrived.append(data)
        if sent:
            self._carry_at(sent[0].arrives_ns)
        peer._soon(peer._receive)

    def get_write_buffer_size(self) -> int:
        return max(0, self._unread_bytes - SYSTEM_BUFFER_BYTES)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return 0, self._high_water

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water = HIGH_WATER_BYTES if high is None else high

    def _on_read(self, size: int) -> None:
        self._unread_bytes -= size
        if self._is_writing_paused and not self.get_write_buffer_size() and not self._is_closing:
            self._is_writing_paused = False
            self._soon(self._protocol.resume_writing)

    # Receiving

    def _soon(self, call: Callable[[], object]) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon(call)

    def _receive(self) -> None:
        while self._arrived and self._is_reading and not self._is_closing:
            data = self._arrived.popleft()
            self.peer._on_read(len(data))
            if not data:
                if not self._protocol.eof_received():
                    self.close()
            elif isinstance(self._protocol, asyncio.BufferedProtocol):
                self._fill_buffers(memoryview(data))
            else:
                self._protocol.data_received(data)

    def _fill_buffers(self, rest: memoryview) -> None:
        while rest and not self._is_closing:
            buffer = self._protocol.get_buffer(len(rest))
            size = min(len(buffer), len(rest))
            buffer[:size] = rest[:size]
            rest = rest[size:]
            self._protocol.buffer_updated(size)

    def is_reading(self) -> bool:
        return self._is_reading and not self._is_closing

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._soon(self._receive)

    # The end

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._has_sent_end:
            self._has_sent_end = True
            self._send(b"")

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._loop.process.sockets.pop(self, None)
            self.write_eof()
            self._soon(self._notify_connection_lost)

    def _notify_connection_lost(self) -> None:
        self._protocol.connection_lost(None)

    def abort(self) -> None:
        """Close, and drop the bytes that a network partition holds back."""
        if self in self._network.stalled:
            del self._network.stalled[self]
            self._sent.clear()
            self._has_sent_end = False
            self.write_eof()
        self.close()
