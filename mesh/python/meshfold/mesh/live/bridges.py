"""The bridges of a node, and which routes it shares and uses."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from meshfold.core import Address, Event, Route
from meshfold.core.errors import KeyMissing, MeshfoldError
from meshfold.core.model.problems import Problems
from meshfold.mesh.live.catch_up import Producer
from meshfold.mesh.live.incoming import QUIET_BEATS, IncomingBridge
from meshfold.mesh.live.outgoing import OutgoingBridge
from meshfold.mesh.live.rate import RateMeter
from meshfold.mesh.live.sent_frames import SentFrames
from meshfold.mesh.member.route_claims import RouteUse
from meshfold.mesh.protocol.records import Checkpoint
from meshfold.mesh.rpc.write_server import WriteServer

__all__ = ("Bridges",)

#: Routes of other nodes that this node remembers to have written to.
WRITTEN_MAX: Final = 1024


class _Reader(Protocol):
    """A bridge that reads a route, live or from the store. See `IncomingBridge`."""

    route: Route[Any]

    @property
    def state(self) -> str: ...
    @property
    def counters(self) -> dict[str, Any]: ...
    @property
    def rate(self) -> RateMeter: ...
    def flow(self, reader: str) -> list[dict[str, Any]]: ...
    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None: ...
    def latest(self) -> Event[Any] | None: ...


class _StoredReader(_Reader, Protocol):
    def last_seq(self, producer: bytes, incarnation: bytes) -> int | None: ...


B = TypeVar("B")


class _Table(dict[str, B]):
    """Bridges by address. Any thread may add one while the event loop iterates, so that iterates over a copy."""

    #: rises when a bridge is added or replaced
    revision = 0

    def __setitem__(self, address: str, bridge: B) -> None:
        super().__setitem__(address, bridge)
        self.revision += 1

    def __iter__(self) -> Iterator[str]:
        return iter(list(self.keys()))

    def values(self) -> list[B]:  # type: ignore[override]  # a copy instead of a view
        return list(super().values())

    def items(self) -> list[tuple[str, B]]:  # type: ignore[override]  # a copy instead of a view
        return [(address, self[address]) for address in self]


class _Heard(NamedTuple):
    """The last heartbeat of a producer."""

    checkpoints: list[Checkpoint]
    #: those of routes that are read here, and are not quiet
    active: list[Checkpoint]
    #: of the table of bridges
    revision: int
    beats: int


class Bridges:
    """All bridges of one node, by address."""

    def __init__(self) -> None:
        self.outgoing: dict[str, OutgoingBridge] = _Table()
        self.incoming = _Table[IncomingBridge]()
        #: by the tag of the producer
        self._heard: dict[bytes, _Heard] = {}
        #: the last frames of the outgoing bridges
        self.sent = SentFrames()
        #: read from the store, so they need no heartbeats of the producers
        self.stored: dict[str, _StoredReader] = {}
        #: called by `producer_ended`, for the tasks of work, which read without a bridge
        self.on_producer_ended: Callable[[bytes, bytes, bool], None] = lambda tag, incarnation, clean: None
        #: accept the write requests of the shared request routes
        self.write_servers: dict[str, WriteServer] = {}
        #: routes that this node asked other nodes to write, the last one at the end
        self._written: dict[str, Address] = {}
        #: the uses when the node began to stop
        self._final_uses: list[str] | None = None

    def shared(self, address: str) -> Route[Any] | None:
        """The route with an address, if this node shares it."""
        bridge = self.outgoing.get(address)
        return None if bridge is None or bridge.state == "closed" else bridge.route

    def readers(self) -> list[_Reader]:
        """The newest bridge that reads each route."""
        return list({**self.incoming, **self.stored}.values())

    def add_written(self, address: Address) -> bool:
        """Note that this node writes to a route of another node. Return whether that is new."""
        known = self._written.pop(address.text, None)
        self._written[address.text] = address
        if len(self._written) > WRITTEN_MAX:
            del self._written[next(iter(self._written))]
        return known is None

    def uses(self) -> list[RouteUse]:
        """The routes of other nodes that this node reads or writes."""
        return [RouteUse.parse(text) for text in self.reads()]

    def reads(self) -> list[str]:
        """The same as heartbeats and queries carry it."""
        if self._final_uses is not None:
            return self._final_uses
        read = [bridge.use for bridge in self.incoming.values() if bridge.state not in ("closed", "failed")]
        return read + [str(RouteUse("w", address)) for address in self._written]

    def heartbeat_sent(self) -> None:
        """Note that we sent a heartbeat, which readers have to answer with their credit."""
        for bridge in self.outgoing.values():
            bridge.heartbeat_sent()

    def on_checkpoints(self, producer: Producer, checkpoints: list[Checkpoint]) -> None:
        """Pass the checkpoints of a heartbeat to their bridges. While nothing changes, quiet ones get one in `QUIET_BEATS`."""
        if not checkpoints or not self.incoming:
            return
        last = self._heard.get(producer.tag) or _Heard([], [], 0, 0)
        revision = self.incoming.revision
        look = not last.beats % QUIET_BEATS
        same = last.checkpoints is checkpoints and last.revision == revision
        active = [
            one
            for one in (last.active if same and not look else checkpoints)
            if (bridge := self.incoming.get(one.address)) is not None
            and not bridge.on_checkpoint(producer, one, look=look)
        ]
        self._heard[producer.tag] = _Heard(checkpoints, active, revision, last.beats + 1)

    def wake(self) -> None:
        """Send what waits, because keys or policy have changed."""
        for bridge in self.outgoing.values():
            bridge.wake()

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """Note that an incarnation of a producer has ended. If it was not a clean stop, its last events may be unknown."""
        self._heard.pop(tag, None)
        for bridge in self.readers():
            bridge.producer_ended(tag, incarnation, clean=clean)
        self.on_producer_ended(tag, incarnation, clean)

    def freeze_uses(self) -> None:
        """Go on to report the uses of now, so that the last heartbeat reaches the nodes concerned."""
        self._final_uses = self.reads()

    async def close(self, problems: Problems) -> None:
        """Flush and close all bridges. Report those that cannot be flushed."""
        for bridge in (*self.outgoing.values(), *self.incoming.values()):
            try:
                await bridge.close()
            except (MeshfoldError, KeyMissing) as error:
                problems.report(f"bridge {bridge.route.address}", f"closing {bridge.route.text}: {error}")
