"""`Catalog`: the records about durable routes in the control log.

| key below `durable/` | record |
|---|---|
| `head` | the stream, and how far it was counted |
| `route/ADDRESS` | contract, retention and fencing token |
| `usage/ADDRESS` | what the route has in the stream |
| `writer/ADDRESS/TAG` | a node that declared it |
| `signer/KEY` | a voter that has signed checkpoints |
"""

from __future__ import annotations

from typing import Any, Final, TypeVar

import msgspec
from meshfold.mesh.durable.messages import Anchor, Retention, Writer
from meshfold.mesh.voter.store.usage import Usage
from meshfold.mesh.voter.voter_log import VoterLog

__all__ = ("Catalog", "Head", "RouteRecord")

T = TypeVar("T")

PREFIX: Final = "durable/"


class Head(msgspec.Struct, frozen=True):
    """The stream. Everything up to `counted` is in the usages and has its checkpoint."""

    stream: str
    generation: str
    counted: Anchor = Anchor()
    #: how often the broker has lost data
    losses: int = 0


class RouteRecord(msgspec.Struct, frozen=True):
    """A durable route."""

    contract: str
    retention: Retention
    schema: dict[str, Any]
    secrecy: str
    #: the writers' tickets are derived from it; it decrypts nothing
    secret: bytes
    #: the node that declared it first
    founder: bytes
    election: str = ""
    token: int = 0


class Catalog:
    """Reads this voter's copy of the records, which may be behind unless it leads. Changes raise as `ControlLog.put`."""

    def __init__(self, log: VoterLog) -> None:
        self._log = log

    def _get(self, key: str, kind: type[T]) -> T | None:
        found = self._log.state.values.get(PREFIX + key)
        return None if found is None else msgspec.msgpack.decode(found.value, type=kind)

    def _all(self, prefix: str, kind: type[T]) -> dict[str, T]:
        return {
            key.removeprefix(PREFIX + prefix): msgspec.msgpack.decode(found.value, type=kind)
            for key, found in self._log.state.snapshot(PREFIX + prefix).items()
        }

    async def _put(self, key: str, record: object) -> None:
        known, value = self._log.state.values.get(PREFIX + key), msgspec.msgpack.encode(record)
        if known is None or known.value != value:
            await self._log.put(PREFIX + key, value)

    async def lead(self) -> int:
        """Return the term, after proving that this voter leads and has every record."""
        await self._log.get(PREFIX + "head")
        return self._log.status().term

    def leading_term(self) -> int | None:
        """The term in which this voter leads, as far as it knows."""
        status = self._log.status()
        return status.term if status.leader == status.node else None

    def head(self) -> Head | None:
        """The stream; None if the mesh never had one."""
        return self._get("head", Head)

    def route(self, address: str) -> RouteRecord | None:
        """A route, if it is durable."""
        return self._get(f"route/{address}", RouteRecord)

    def routes(self) -> dict[str, RouteRecord]:
        """All routes by address."""
        return self._all("route/", RouteRecord)

    def addresses(self, prefix: str) -> list[str]:
        """The addresses of the routes that begin with a text."""
        keys = self._log.state.snapshot(f"{PREFIX}route/{prefix}")
        return [key.removeprefix(f"{PREFIX}route/") for key in keys]

    def usage(self, address: str, generation: str) -> Usage:
        """The usage of a route as it was saved last."""
        found = self._get(f"usage/{address}", Usage) or Usage(generation)
        return found if found.generation == generation else Usage(generation, mark=found.mark)

    def writer(self, address: str, tag: bytes) -> Writer | None:
        """A writer of a route."""
        return self._get(f"writer/{address}/{tag.hex()}", Writer)

    def writers(self, address: str) -> dict[str, Writer]:
        """The writers of a route, by hex tag."""
        return self._all(f"writer/{address}/", Writer)

    def signers(self) -> set[bytes]:
        """The public keys of all voters that have signed checkpoints, also of former ones."""
        return set(self._all("signer/", bytes).values())

    async def put_head(self, head: Head) -> None:
        """Save the head."""
        await self._put("head", head)

    async def put_route(self, address: str, record: RouteRecord) -> None:
        """Save a route."""
        await self._put(f"route/{address}", record)

    async def put_usage(self, address: str, usage: Usage) -> None:
        """Save the usage of a route."""
        await self._put(f"usage/{address}", usage)

    async def put_writer(self, address: str, tag: bytes, writer: Writer) -> None:
        """Save a writer of a route."""
        await self._put(f"writer/{address}/{tag.hex()}", writer)

    async def put_signer(self, node_pub: bytes) -> None:
        """Save that a voter signs checkpoints."""
        await self._put(f"signer/{node_pub.hex()}", node_pub)

    async def remove(self, address: str) -> None:
        """Remove all records of a route."""
        writers = [f"writer/{address}/{tag}" for tag in self.writers(address)]
        for key in (*writers, f"usage/{address}", f"route/{address}"):
            await self._log.delete(PREFIX + key)
