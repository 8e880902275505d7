"""Two recordings of the messages of a release.

*Packets* are what one node has sent to the broker, sealed and signed. They can be sent again to nodes of a
later release. Requests, answers and the messages of voters and links are sealed with keys that last for one
connection, so their *bodies* are recorded.
"""

import asyncio
import contextlib
import lzma
import struct
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec

from meshfold.testing import SimulatedMesh
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.record_codec import VersionedCodec, split_level
from meshfold_native import Raft
from meshfold_testing.broker.client import ClientConnection
from meshfold_testing.broker.router import Packet, Router
from tools.formats import codecs

PACKETS = "packets.json.xz"
BODIES = "bodies.json.xz"
#: Bodies that are kept of each kind: the longest, which have the most fields.
BODIES_MAX = 3
#: In front of a message between voters.
_SENDER = struct.Struct(">Q")


class Sent(msgspec.Struct):
    """A packet, and its time in simulated seconds."""

    at_s: float
    packet: Packet


def save(path: Path, recording: object) -> None:
    path.write_bytes(lzma.compress(msgspec.json.encode(recording)))


def load[T](path: Path, kind: type[T]) -> T:
    return msgspec.json.decode(lzma.decompress(path.read_bytes()), type=kind)


class Wire:
    """Sees what the clients of the broker publish, and publishes as if it came from one of them."""

    def __init__(self, mesh: SimulatedMesh) -> None:
        self._mesh = mesh
        #: by the name of the client
        self.sent: dict[str, list[Sent]] = {}
        self._routers: dict[str, Router] = {}

    @contextlib.contextmanager
    def tapped(self) -> Generator[None]:
        publish = ClientConnection._publish

        def note(client: ClientConnection, packet: Packet) -> None:
            name = client._options.name
            self._routers[name] = client._router
            self.sent.setdefault(name, []).append(Sent(self._mesh.elapsed_s, packet))
            publish(client, packet)

        with patch.object(ClientConnection, "_publish", note):
            yield

    async def replay(self, recording: list[Sent], *, beside: str) -> None:
        """Publish each packet at its time, in the account of a node that has published."""
        for sent in recording:
            await asyncio.sleep(max(0, sent.at_s - self._mesh.elapsed_s))
            self._routers[beside].publish(sent.packet)


@contextlib.contextmanager
def recorded_bodies() -> Generator[dict[str, list[bytes]]]:
    """Yield a dict that has, after the block, some of the bodies that were decoded in it, by their kind."""
    seen: dict[str, set[bytes]] = {}

    def watch(owner: object, name: str, describe: Callable[..., tuple[str, bytes]]) -> Any:
        decode = getattr(owner, name)

        def note(*arguments: Any) -> Any:
            decoded = decode(*arguments)
            kind, body = describe(decoded, *arguments)
            seen.setdefault(kind, set()).add(bytes(body))
            return decoded

        return patch.object(owner, name, note)

    def of_record(decoded: Any, codec: VersionedCodec[Any], body: bytes) -> tuple[str, bytes]:
        parts = decoded if isinstance(decoded, list) else [getattr(decoded, "content", decoded)]
        return f"record {codec.name} {'+'.join(sorted({type(part).__name__ for part in parts}))}", body

    def of_raft(refusal: str | None, log: RaftLog, body: bytes, sender: int) -> tuple[str, bytes]:
        return f"raft {body[0]}", _SENDER.pack(sender) + body

    bodies: dict[str, list[bytes]] = {}
    with watch(VersionedCodec, "decode", of_record), watch(RaftLog, "receive", of_raft):
        yield bodies
    for kind, group in sorted(seen.items()):
        bodies[kind] = sorted(group, key=lambda body: (-len(body), body))[:BODIES_MAX]


def understood(kind: str, body: bytes) -> tuple[object, object]:
    """Decode a body as this version does.

    Return what was sent and what was understood, both as plain data.
    """
    match kind.split():
        case ["record", name, *_]:
            codec = codecs()[name]
            level, bare = split_level(body)
            _, again = split_level(codec.encode(codec.decode(body), level))
            plain = msgspec.json.decode if codec.encoding == "json" else msgspec.msgpack.decode
            return plain(bare), plain(again)
        case ["raft", _]:
            # The engine has no decoder of its own for Python.
            # A voter that is not the recipient gets as far as the address.
            voter = Raft(
                id=1,
                election_ticks=10,
                heartbeat_ticks=1,
                seed=0,
                hard_state=(0, 0),
                snapshot=None,
                entries=[],
            )
            return "address", voter.step(body[_SENDER.size :], *_SENDER.unpack_from(body))
        case _:
            raise ValueError(f"unknown kind of body: {kind}")
