"""`Corrector`: replaces and withdraws stored readings by their event ids.

The correction of an event of this node's graph goes through the route's outbox, like any event. All others
are appended under a producer id that shows readers why their author may make them. See
`durable/reading/correction_authors.py`.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import batched, groupby
from typing import Any, Final, NamedTuple

from meshfold_core.errors import ConfigError, GrantDenied, MeshfoldError, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL, WITHDRAWN, first_id
from meshfold_mesh.base.producer_keys import tags_of
from meshfold_mesh.durable.entry import ProducerId
from meshfold_mesh.durable.history.corrections import collect_corrections
from meshfold_mesh.durable.history.index import RouteIndex
from meshfold_mesh.durable.history.lookup import EventLookup, StoredEvent
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.withdrawals import Withdrawals
from meshfold_mesh.node.appender import ApiGroup, Appender
from meshfold_mesh.protocol.producer_groups import DURABLE_JOIN_CORRECTORS, JoinCorrectors
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security.stamps import stamp_ns

__all__ = ("Corrector", "StoredReading", "require_corrections")

#: Seconds for which the correction of another node's reading by its `id` waits for the voters and the broker.
APPEND_S: Final = 30.0
#: Seconds for which a node waits for the voters to say whether it has `corrects`, and remembers that.
ASK_S: Final = 2.0
PERMISSION_S: Final = 60.0

#: The most withdrawals of results in one batch.
BATCH_EVENTS: Final = 1024

_MISSING: Final = {
    "expired": "it may have expired",
    "no_key": "it may be from before this node's permission, which `reads_since` extends",
}


def require_corrections(me: ThisNode, route: Route[Any]) -> None:
    """Raise `WiringError` unless the readings of a route can be corrected here."""
    if not route.has_history:
        fix = 'declare it with retention="7d"'
        raise WiringError(
            f"{route.text} does not store its events, so they have no versions", fix=fix, item=route.text
        )
    if route.addr.site is not None:
        fix = "correct the reading at that site, and the link brings the correction"
        raise WiringError(f"{route.text} belongs to another site", fix=fix, item=route.text)
    if me.format_level < CORRECTIONS_LEVEL:
        raise WiringError(
            f"reading ids and corrections need format level {CORRECTIONS_LEVEL}",
            fix="upgrade all nodes, then raise the level with `meshfold upgrade finish`",
            item=route.text,
        )


class StoredReading(NamedTuple):
    """A reading that is going to be corrected."""

    route: Route[Any]
    #: any of its versions, and the highest `Event.version` that is known
    event: Event[Any]
    version: int
    #: the id under which its first version was appended, if it was
    producer_id: ProducerId | None = None

    @property
    def first(self) -> str:
        """The id of its first version."""
        return self.event.replaces or self.event.id

    @property
    def producer(self) -> bytes:
        """The producer of that."""
        return parse_event_id(self.first)[0]


class Corrector:
    """Use it in the node's event loop."""

    def __init__(
        self,
        me: ThisNode,
        routes: DurableRoutes,
        appender: Callable[[], Appender],
        voters: VoterClient,
        withdrawals: Withdrawals,
    ) -> None:
        self._me = me
        self._routes = routes
        self._appender = appender
        self._voters = voters
        self._withdrawals = withdrawals
        #: by address: whether this node has `corrects`, and until when that holds without a query
        self._permissions: dict[str, tuple[bool, float]] = {}

    async def find(self, route: Route[Any], event: Event[Any] | str, timeout_s: float) -> StoredReading:
        """Return the reading to which an event belongs. It raises the errors of `Node.replace`."""
        given = event if isinstance(event, str) else event.id
        if not isinstance(event, str) and self._is_offline(route) and event.route.address == route.address:
            reading = _checked(StoredReading(route, event, event.version))
            if reading.producer == self._me.graph.producer:
                return reading
        scanner = await self._routes.value_scanner(await self._route_of(route, given, timeout_s), timeout_s)
        stored, index = await _look_up(scanner, given)
        if isinstance(stored, str):
            why = _MISSING.get(stored, "it may not be uploaded yet")
            raise ConfigError(f"{scanner.route.text} has no event {given}; {why}", item="event")
        first: StoredEvent | str = stored
        if stored.event.replaces is not None:
            first, index = await _look_up(scanner, stored.event.replaces)
        producer_id = None
        if not isinstance(first, str):
            stored = first
            if first.seed:
                seed, group = tags_of(first.seed)
                producer_id = ProducerId(seed, first.event.incarnation, group)
        # If the broker loses data, the next attempt needs a new index.
        indexes = iter([index])
        version = await scanner.run(lambda: _newest_version(scanner, next(indexes, None), stored.event))
        return _checked(StoredReading(scanner.route, stored.event, version, producer_id))

    def _is_offline(self, route: Route[Any]) -> bool:
        policy_sync = self._routes.log.policy_sync
        return not (route.local or (policy_sync.is_online and policy_sync.hears_voters))

    async def _route_of(self, route: Route[Any], event_id: str, timeout_s: float) -> Route[Any]:
        """Return the route whose tag is in an event id, which may be a match of the placeholders."""
        addresses = [route.addr]
        if route.placeholders:
            scanner = await self._routes.value_scanner(route, timeout_s)
            index = await scanner.run(scanner.index)
            addresses = [] if index is None else list(map(Address.parse, index.states))
        for address in addresses:
            if address.tag == parse_event_id(event_id)[2]:
                return route.at(address) if route.placeholders else route
        raise ConfigError(f"{event_id} is not an event of {route.text}", item="event")

    def envelope(self, first: str, version: int) -> dict[str, Any]:
        """Return the fields that make an event the next version of a reading, after a known one."""
        producer, incarnation, tag, seq = parse_event_id(first)
        return {
            "_replaces": (first, max(version, stamp_ns(self._me.clock.stamp()))),
            "_parent_ranges": [(producer, incarnation, tag, seq, seq, 1)],
        }

    def count(self, event: Event[Any]) -> None:
        """Record a correction that this node has published."""
        self._withdrawals.record(self._me.name, [event])

    async def may_correct_others(self, route: Route[Any]) -> bool:
        """Return whether this node has `corrects` for a route of another owner, as far as it can find out."""
        if route.local or route.addr.owner == member_of(self._me.name):
            return False
        now_s = asyncio.get_running_loop().time()
        is_permitted, until_s = self._permissions.get(route.address, (False, now_s))
        if now_s >= until_s and not self._is_offline(route):
            try:
                async with asyncio.timeout(ASK_S):
                    is_permitted = bool(await self._join(route, None))
            except MeshfoldError, TimeoutError:
                pass
            self._permissions[route.address] = is_permitted, now_s + PERMISSION_S
        return is_permitted

    async def _join(self, route: Route[Any], producer: bytes | None) -> bytes | None:
        return (
            await self._voters.ask(DURABLE_JOIN_CORRECTORS, JoinCorrectors(route.address, producer))
        ).group

    async def append(
        self,
        route: Route[Any],
        value: object,
        envelope: dict[str, Any],
        producer_id: ProducerId | None = None,
        timeout_s: float = APPEND_S,
    ) -> Event[Any]:
        """Store the correction of an event that is not from this node's graph.

        :param producer_id: see `StoredReading`
        :raises GrantDenied: if this node may not make it
        :raises MeshfoldError: the errors of `node.bridge.append`
        """
        me = self._me
        producer = parse_event_id(envelope["_replaces"][0])[0]
        denied = GrantDenied(
            f"{me.name} may not correct the readings of other producers on {route.text}",
            fix=f'to allow it, add `corrects = ["{route.addr.short}"]` to a role of'
            f" {member_of(me.name)} in rules.toml, and run `meshfold rules apply`",
            action="corrects",
            route=route.text,
        )
        if route.local or not self._routes.log.opener.may_own(route):
            raise denied

        async def authorize(api_group: ApiGroup) -> ProducerId:
            own = producer_id is not None and producer_id.producer(me.graph.producer) == producer
            if (
                own
                and producer_id is not None
                and producer_id.group in (b"", producer_id.group and await api_group())
            ):
                name = f"corrections {me.graph.producer.hex()} {me.graph.incarnation.hex()}"
                return ProducerId.named(name, producer_id.seed, producer_id.group)
            return await self._id_for(route, producer, denied, api_group)

        (event,) = await self._appender().append_corrections(route, [(value, envelope)], authorize, timeout_s)
        self.count(event)
        return event

    async def _id_for(
        self, route: Route[Any], producer: bytes, denied: GrantDenied, _: ApiGroup
    ) -> ProducerId:
        if (group := await self._join(route, producer)) is None:
            raise denied
        graph = self._me.graph
        return ProducerId.named(f"corrections {graph.producer.hex()}", graph.incarnation, group)

    async def withdraw_results(self, route: Route[Any], results: Sequence[Event[Any]]) -> None:
        """Withdraw results of the former producers of a pipeline that an operator rewinds.

        It raises the errors of `append`.
        """
        what = f"{self._me.name} may not withdraw the results of other producers on {route.text}"
        denied = GrantDenied(what, fix="rewind the pipeline again", action="corrects", route=route.text)
        for producer, own in groupby(sorted(results, key=_first_producer), _first_producer):
            authorize = partial(self._id_for, route, producer, denied)
            for some in batched(own, BATCH_EVENTS, strict=False):
                versions = [(WITHDRAWN, self._withdrawal_of(result)) for result in some]
                await self._appender().append_corrections(route, versions, authorize, APPEND_S)

    def _withdrawal_of(self, result: Event[Any]) -> dict[str, Any]:
        place: dict[str, Any] = {"device": result.device, "key": result.key, "time": result.time}
        if result.result_id is not None:
            place |= {"_window_start": result.window_start, "_result": (result.result_id, False)}
        return place | self.envelope(first_id(result), result.version)


def _first_producer(event: Event[Any]) -> bytes:
    return parse_event_id(first_id(event))[0]


def _checked(reading: StoredReading) -> StoredReading:
    event = reading.event
    if event.operator is not None or event.result_id is not None:
        raise WiringError(
            f"{event.id} is the result of a pipeline, and only readings can be corrected",
            fix=f"correct its input, which `meshfold why {event.id}` lists",
            item="event",
        )
    return reading


async def _look_up(scanner: Scanner, event_id: str) -> tuple[StoredEvent | str, RouteIndex | None]:
    """Return an event or the reason why it is missing, and the index of its route."""
    events: list[StoredEvent] = []
    lookup = EventLookup(scanner, [event_id], payloads=False)
    missing = await lookup.run(events.append)
    return events[0] if events else missing[event_id], lookup.index


async def _newest_version(scanner: Scanner, index: RouteIndex | None, event: Event[Any]) -> int:
    if index is None and (index := await scanner.index()) is None:
        return event.version
    versions, _ = await collect_corrections(scanner, index, Selection(event.time, event.time + 1, event.key))
    return (versions.newest(event) or event).version
