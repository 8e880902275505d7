"""Two recordings of the messages of a release.

*Packets* are what one node has sent to the broker, sealed and signed. They can be sent again to nodes of a
later release. Requests, answers and the messages of voters and links are sealed with keys that last for one
connection, so their *bodies* are recorded.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import lzma
import pkgutil
import struct
from collections.abc import Callable, Generator
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar
from unittest.mock import patch

import msgspec

from meshfold.testing import SimulatedMesh
from meshfold_consensus.raft_log import RaftLog
from meshfold_mesh import protocol
from meshfold_mesh.protocol import records
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.sites import messages, packets
from meshfold_native import Raft
from meshfold_testing.broker.client import ClientConnection
from meshfold_testing.broker.router import Packet, Router

T = TypeVar("T")

PACKETS = "packets.json.xz"
BODIES = "bodies.json.xz"
#: Bodies that are kept of each kind: the longest, which have the most fields.
BODIES_MAX = 3
#: The modules that decode the messages of `records`.
_READERS = ("live.credit_receiver", "presence.heartbeat_receiver", "rpc.request_listener", "rpc.requester")
#: The decoders of the messages of links, and the module that uses each.
_OF_LINKS = {
    "decode_packet": "peer_connection",
    "decode_messages": "peer_connection",
    "decode_statement": "endpoint",
}
#: In front of a message between voters.
_SENDER = struct.Struct(">Q")


class Sent(msgspec.Struct):
    """A packet, and its time in simulated seconds."""

    at_s: float
    packet: Packet


def save(path: Path, recording: object) -> None:
    path.write_bytes(lzma.compress(msgspec.json.encode(recording)))


def load(path: Path, kind: type[T]) -> T:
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

    def of_link(name: str, decoded: Any, body: bytes) -> tuple[str, bytes]:
        parts = decoded if isinstance(decoded, list) else [getattr(decoded, "content", decoded)]
        return f"link {name} {'+'.join(sorted({type(part).__name__ for part in parts}))}", body

    def of_raft(refusal: str | None, log: RaftLog, body: bytes, sender: int) -> tuple[str, bytes]:
        return f"raft {body[0]}", _SENDER.pack(sender) + body

    bodies: dict[str, list[bytes]] = {}
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        enter(watch(Call, "decode_request", lambda _, call, body: (f"request {call.name}", body)))
        enter(watch(Call, "decode_response", lambda _, call, body, sender: (f"answer {call.name}", body)))
        for name in _READERS:
            module = importlib.import_module(f"meshfold_mesh.{name}")
            enter(watch(module, "decode", lambda _, body, kind: (f"record {kind.__name__}", body)))
        for name, user in _OF_LINKS.items():
            enter(watch(importlib.import_module(f"meshfold_mesh.sites.{user}"), name, partial(of_link, name)))
        enter(watch(RaftLog, "receive", of_raft))
        yield bodies
    for kind, group in sorted(seen.items()):
        bodies[kind] = sorted(group, key=lambda body: (-len(body), body))[:BODIES_MAX]


@cache
def calls() -> dict[str, Call[Any, Any]]:
    """Return the calls of this version, by name."""
    declared = {}
    for module in pkgutil.walk_packages(protocol.__path__, f"{protocol.__name__}."):
        for value in vars(importlib.import_module(module.name)).values():
            entries = value.values() if isinstance(value, dict) else [value]
            declared |= {entry.name: entry for entry in entries if isinstance(entry, Call)}
    return declared


def understood(kind: str, body: bytes) -> tuple[object, object]:
    """Decode a body as this version does.

    Return what was sent and what was understood, both as plain data.
    """
    codec: Any = msgspec.json
    match kind.split():
        case ["request", name]:
            codec = msgspec.msgpack if calls()[name].is_binary else codec
            decoded = calls()[name].decode_request(body)
        case ["answer", name]:
            codec = msgspec.msgpack if calls()[name].is_binary else codec
            decoded = calls()[name].decode_response(body, "an earlier release")
        case ["record", name]:
            codec = msgspec.msgpack
            decoded = records.decode(body, getattr(records, name))
        case ["link", name, *_]:
            codec = msgspec.msgpack
            decoded = getattr(packets if name == "decode_packet" else messages, name)(body)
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
    return codec.decode(body), codec.decode(codec.encode(decoded))
