"""A slow line between TUN devices. Real TCP runs over it, also where the kernel has no netem."""

import asyncio
import contextlib
import fcntl
import os
import random
import struct
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

__all__ = ("Direction", "Shape", "ip", "open_tun")

TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
TCP = 6
#: Packets that would wait longer for the line are dropped, as by a modem.
QUEUE_S = 5.0


class Shape(NamedTuple):
    """What a line does in each direction."""

    bits_per_s: float
    delay_s: float
    loss: float


def ip(*commands: str, pid: int | None = None) -> None:
    """Run commands of `ip`, here or in the network namespace of a process."""
    enter = [] if pid is None else ["nsenter", "-n", "-t", str(pid)]
    subprocess.run([*enter, "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


def open_tun(name: str, take: Callable[[bytes], None]) -> int:
    """Create a device, pass its IPv4 packets to a function in the running event loop, and return its file."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_NO_PI))
    loop = asyncio.get_running_loop()

    def read() -> None:
        try:
            packet = os.read(device, 65_536)
        except BlockingIOError:
            return
        except OSError:
            loop.remove_reader(device)
            return
        if packet[0] >> 4 == 4:
            take(packet)

    loop.add_reader(device, read)
    return device


@dataclass
class Direction:
    """One direction of a line. It counts all that is sent, also what it loses."""

    shape: Shape
    rng: random.Random
    ip_bytes: int = 0
    payload_bytes: int = 0
    _free_s: float = 0.0

    def carry(self, packet: bytes, device: int) -> None:
        """Write a packet to a device when it has passed the line."""
        loop = asyncio.get_running_loop()
        start = 4 * (packet[0] & 15)
        self.ip_bytes += len(packet)
        if packet[9] == TCP:
            self.payload_bytes += len(packet) - start - 4 * (packet[start + 12] >> 4)
        if self._free_s > loop.time() + QUEUE_S:
            return
        self._free_s = max(self._free_s, loop.time()) + 8 * len(packet) / self.shape.bits_per_s
        if self.rng.random() >= self.shape.loss:
            loop.call_at(self._free_s + self.shape.delay_s, _write, device, packet)


def _write(device: int, packet: bytes) -> None:
    with contextlib.suppress(OSError):
        os.write(device, packet)
