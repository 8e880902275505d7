"""The registry of a node's bridges, and of the routes that the node shares and uses."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.live.activity import RouteActivity
from meshfold_mesh.live.catch_up import Producer
from meshfold_mesh.live.incoming import QUIET_BEATS, IncomingBridge
from meshfold_mesh.live.matching import MatchedBridge, MatchingBridge
from meshfold_mesh.live.outgoing import OutgoingBridge
from meshfold_mesh.live.rate import RateMeter
from meshfold_mesh.live.sent_frames import SentFrames
from meshfold_mesh.member.route_claims import RouteUse
from meshfold_mesh.protocol.paging import ROUTES_MAX, WRITTEN_MAX
from meshfold_mesh.protocol.records import HeartbeatDelta, Tally
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_mesh.rpc.write_server import WriteServer
from meshfold_security.capability import pattern_overlap

__all__ = ("Bridges", "RouteReader")


class RouteReader(Protocol):
    """A bridge that reads a route, live or from the store. See `IncomingBridge`."""

    route: Route[Any]

    @property
    def state(self) -> str: ...
    @property
    def counters(self) -> dict[str, Any]: ...
    @property
    def rate(self) -> RateMeter: ...
    def flow(self, reader: str) -> list[FlowRow]: ...
    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None: ...
    def latest(self) -> Event[Any] | None: ...


class _Table[B](dict[str, B]):
    """Bridges by address.

    Any thread can add a bridge while the event loop iterates, so iteration uses a copy.
    """

    #: Incremented when a bridge is added or replaced.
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


class _LastHeartbeat(NamedTuple):
    """The last heartbeat of a producer."""

    tallies: list[Tally]
    #: The tallies of the routes that this node reads and that are not idle.
    active: list[Tally]
    #: The revision of the bridge table.
    revision: int
    beats: int

    def due(self, tallies: list[Tally], difference: HeartbeatDelta | None) -> list[Tally]:
        """Return the tallies of the next heartbeat that may have changed or whose routes are not idle."""
        if tallies is self.tallies:
            return self.active
        if difference is None or difference.gone or difference.before.routes is not self.tallies:
            return tallies
        return list({route.address: route for route in (*self.active, *difference.routes)}.values())


def _too_many(route: Route[Any], verb: str) -> WiringError:
    return WiringError(
        f"cannot {verb} {route.text}: a node can {verb} at most {ROUTES_MAX} routes",
        fix="publish related values on one route with different keys, or use several nodes",
        item=route.text,
    )


class Bridges:
    """All bridges of one node, by address."""

    def __init__(self) -> None:
        self.outgoing: dict[str, OutgoingBridge] = _Table()
        self.incoming = _Table[IncomingBridge]()
        #: The bridges of routes with placeholders. The bridges of the matching routes are in `incoming`.
        self.matching = _Table[MatchingBridge]()
        #: The last heartbeat of each producer, by tag.
        self._last_heartbeats: dict[bytes, _LastHeartbeat] = {}
        #: the last frames of the outgoing bridges
        self.sent = SentFrames()
        self.activity = RouteActivity()
        #: the newest tally of each outgoing bridge, by address and as a list
        self._tallies: dict[str, Tally] = {}
        self._tally_list: list[Tally] = []
        #: The cached result of `reads`, and whether it is stale.
        self._uses: list[str] = []
        self._uses_changed = False
        #: Readers of the store, which do not need the producers' heartbeats.
        self.stored: dict[str, RouteReader] = {}
        #: the readers of the store that feed the graph, and whose routes have placeholders
        self.stored_patterns = _Table[RouteReader]()
        self._end_listeners: list[Callable[[bytes, bytes, bool], None]] = []
        #: The servers that accept write requests on the shared request routes.
        self.write_servers: dict[str, WriteServer] = {}
        #: Routes to which this node has sent write requests, most recent last.
        self._written: BoundedDict[str, Address] = BoundedDict(WRITTEN_MAX)
        #: The route uses at the time when the node began to stop.
        self._final_uses: list[str] | None = None

    def check_share_limit(self, route: Route[Any]) -> None:
        """Check that the limit on shared routes allows another outgoing bridge.

        Closed bridges count, because heartbeats still carry their final counters.

        :raises WiringError: if this node has shared `ROUTES_MAX` other routes
        """
        if len(self.outgoing) >= ROUTES_MAX and route.address not in self.outgoing:
            raise _too_many(route, "share")

    def check_read_limit(self, route: Route[Any]) -> None:
        """Check that the limit on read routes allows another incoming bridge.

        :raises WiringError: if this node reads `ROUTES_MAX` routes live
        """
        if len(self.incoming) >= ROUTES_MAX and len(self._live_uses()) >= ROUTES_MAX:
            raise _too_many(route, "read")

    def add_outgoing(self, bridge: OutgoingBridge) -> None:
        """Add a bridge, or replace the closed one of its route."""
        self.outgoing[bridge.route.address] = bridge
        self.activity.changed.add(bridge.route.address)

    def add_incoming(self, bridge: IncomingBridge) -> None:
        """Add a bridge, or replace the closed or failed bridge of its route."""
        self.incoming[bridge.route.address] = bridge
        self.uses_changed()

    def matching_changed(self) -> None:
        """Record that the bridge of a route with placeholders has started or stopped.

        All known routes are then offered to it again.
        """
        self.incoming.revision += 1
        self.uses_changed()

    def store_reader_for(self, route: Route[Any]) -> RouteReader | None:
        """Return the open store reader that delivers all events of a route to the graph, if any."""
        readers = (self.stored.get(route.address), *self.stored_patterns.values())
        open_readers = (reader for reader in readers if reader is not None and reader.state != "closed")
        return next((reader for reader in open_readers if reader.route.addr.covers(route.addr)), None)

    def require_no_overlap(self, route: Route[Any], *, from_store: bool) -> None:
        """Check that a new reader would not deliver the same events as a reader with another address.

        Live readers avoid duplicates by skipping each other's routes. A store reader cannot, because it has
        its own offset.

        :raises WiringError: if the readers overlap
        """
        others: list[RouteReader | MatchingBridge] = [*self.stored_patterns.values()]
        if from_store and route.placeholders:
            others += [*self.incoming.values(), *self.matching.values()]
            others += [reader for key, reader in list(self.stored.items()) if key == reader.route.address]
        for other in others:
            is_open = other.state != "closed" and other.route.addr != route.addr
            if is_open and pattern_overlap(other.route.addr.pattern, route.addr.pattern):
                raise WiringError(
                    f"{route.text} overlaps with {other.route.text}, which this node already reads",
                    fix="read only the route with placeholders: the graph then also receives the events of"
                    " each matching route",
                    item=route.text,
                )

    def uses_changed(self) -> None:
        """Record that the set of routes that this node uses has changed."""
        self._uses_changed = True

    def shared(self, address: str) -> Route[Any] | None:
        """Return the route with this address if this node shares it, and otherwise None."""
        bridge = self.outgoing.get(address)
        return None if bridge is None or bridge.state == "closed" else bridge.route

    def is_read(self, address: str) -> bool:
        """Return whether an open bridge delivers a route to the node's graph, live or from the store."""
        readers = [self.incoming.get(address), self.matching.get(address), self.stored.get(address)]
        wanted = Address.parse(address)
        readers += [reader for reader in self.stored_patterns.values() if reader.route.addr.covers(wanted)]
        return any(reader is not None and reader.state != "closed" for reader in readers)

    def readers(self) -> list[RouteReader]:
        """Return the newest bridge that reads each route."""
        return list({**self.incoming, **self.stored}.values())

    def add_written(self, address: Address) -> bool:
        """Record that this node writes to a route of another node. Return whether that is new."""
        known = self._written.get(address.text)
        self._written[address.text] = address
        if known is None:
            self.uses_changed()
        return known is None

    @property
    def has_live_routes(self) -> bool:
        """Whether this node sends, reads, writes to or calls any route without the store."""
        return bool(self.activity.live or self.reads())

    def uses(self) -> list[RouteUse]:
        """Return the routes of other nodes that this node reads or writes."""
        return [RouteUse.parse(text) for text in self.reads()]

    def reads(self) -> list[str]:
        """Return the route uses as `FORM ADDRESS` strings.

        The same list is returned until the uses change, so the caller must not modify it.
        """
        if self._final_uses is not None:
            return self._final_uses
        if self._uses_changed:
            self._uses_changed = False
            self._uses = self._live_uses() + [str(RouteUse("w", address)) for address in list(self._written)]
        return self._uses

    def _live_uses(self) -> list[str]:
        named = (bridge for bridge in self.incoming.values() if not isinstance(bridge, MatchedBridge))
        return [bridge.use for bridge in named if bridge.listens] + [
            bridge.use for bridge in self.matching.values() if bridge.listens
        ]

    def tallies(self) -> list[Tally]:
        """Return the counters of all shared routes.

        The same list is returned until the counters change, so the caller must not modify it.
        """
        changed = self.activity.changed
        differs = False
        for address in sorted(changed):
            # Discard first, so that events that another thread publishes from now on are counted next time.
            changed.discard(address)
            bridge = self.outgoing.get(address)
            if bridge is None:
                continue
            tally = bridge.tally()
            if tally.pending or bridge.has_unreported_events:
                # A tap that is not empty does not report further events.
                changed.add(address)
            if tally != self._tallies.get(address):
                self._tallies[address] = tally
                differs = True
        if differs:
            self._tally_list = list(self._tallies.values())
        return self._tally_list

    def heartbeat_sent(self) -> None:
        """Record that this node sent a heartbeat, to which readers must respond with their credit."""
        for address in sorted(self.activity.credited):
            if (bridge := self.outgoing.get(address)) is not None:
                bridge.heartbeat_sent()

    def on_tallies(
        self, producer: Producer, tallies: list[Tally], difference: HeartbeatDelta | None = None
    ) -> None:
        """Pass the tallies of a heartbeat to their bridges.

        An idle bridge receives an unchanged tally only once every `QUIET_BEATS` heartbeats.
        """
        if not tallies or not (self.incoming or self.matching):
            return
        last = self._last_heartbeats.get(producer.tag) or _LastHeartbeat([], [], 0, 0)
        revision = self.incoming.revision
        look = not last.beats % QUIET_BEATS
        due = tallies if look or last.revision != revision else last.due(tallies, difference)
        if self.matching:
            self._offer(due)
        active = [
            tally
            for tally in due
            if (bridge := self.incoming.get(tally.address)) is not None
            and not bridge.on_tally(producer, tally, look=look)
        ]
        self._last_heartbeats[producer.tag] = _LastHeartbeat(tallies, active, revision, last.beats + 1)

    def _offer(self, tallies: list[Tally]) -> None:
        """Offer the routes that have no reader to the bridges of routes with placeholders."""
        for tally in tallies:
            readers = self.incoming.get(tally.address), self.stored.get(tally.address)
            if all(reader is None or reader.state == "closed" for reader in readers):
                for bridge in self.matching.values():
                    if bridge.offer(tally.address):
                        break

    def wake(self) -> None:
        """Retry sending pending events, because the keys or the policy have changed."""
        for bridge in self.outgoing.values():
            bridge.wake()

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """Record that an incarnation of a producer has ended.

        If it did not stop cleanly, its last events may be unknown.
        """
        self._last_heartbeats.pop(tag, None)
        for bridge in self.readers():
            bridge.producer_ended(tag, incarnation, clean=clean)
        for listener in self._end_listeners:
            listener(tag, incarnation, clean)

    def on_producer_ended(self, listener: Callable[[bytes, bytes, bool], None]) -> None:
        """Register a listener that is called with the arguments of each `producer_ended` call.

        This is for components that read without a bridge.
        """
        self._end_listeners.append(listener)

    def freeze_uses(self) -> None:
        """Keep reporting the current route uses, so that the final heartbeat reaches all contacts."""
        self._final_uses = self.reads()
