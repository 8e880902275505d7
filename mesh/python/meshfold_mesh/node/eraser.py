"""`Eraser`: erases the readings of a device or a key, by publishing an erasure for each of them."""

from collections import defaultdict
from collections.abc import Callable
from itertools import batched
from typing import Any, Final, NamedTuple

from meshfold_core.errors import GrantDenied, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.model.versions import WITHDRAWN, CurrentVersions, first_id, reading_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.entry import ProducerId
from meshfold_mesh.durable.history.erased import selected_in, stored_versions
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.node.appender import ApiGroup, Appender
from meshfold_mesh.node.corrector import Corrector, require_corrections
from meshfold_mesh.protocol.latest_routes import has_snapshots
from meshfold_mesh.protocol.producer_groups import DURABLE_JOIN_ERASERS, JoinCorrectors
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_native import batch_events
from meshfold_security import Header

__all__ = ("Erasable", "Eraser")

#: The erasures in one batch.
BATCH_EVENTS: Final = 2048
#: Seconds for which reading or storing may make no progress.
PROGRESS_S: Final = 30.0


class Erasable(NamedTuple):
    """The selected readings of a route."""

    route: Route[Any]
    #: the newest version of each that is not erased yet, without its value
    readings: list[Event[Any]]
    #: how many are erased already
    erased: int
    #: the event time of the first
    since_ns: int
    #: by the address of each match that has any of them: when the last one was stored
    stored_ns: dict[str, int]
    #: whether the range has events that this node cannot decrypt
    has_unreadable: bool


class Eraser:
    """Use it in the node's event loop."""

    def __init__(
        self,
        me: ThisNode,
        routes: DurableRoutes,
        appender: Callable[[], Appender],
        voters: VoterClient,
        corrector: Corrector,
    ) -> None:
        self._me = me
        self._routes = routes
        self._appender = appender
        self._voters = voters
        self._corrector = corrector

    async def find(self, route: Route[Any], selection: Selection) -> Erasable:
        """Return what `erase` would erase.

        :raises WiringError: if the route or the selected events cannot be erased
        :raises MeshfoldError: the errors of `Node.history`
        """
        require_corrections(self._me, route)
        if route.local:
            fix = "let its own node withdraw the readings"
            raise WiringError(f"{route.text} is a local route, which cannot be erased", fix=fix, item="route")
        scanner = self._routes.scanner(route, PROGRESS_S)
        stored_ns = defaultdict[str, int](int)
        unreadable: list[Header] = []

        def record(batch: Batch, events: list[Event[Any]]) -> list[Event[Any]]:
            if any(not event.withdrawn for event in events):
                stored_ns[batch.route.address] = max(stored_ns[batch.route.address], batch.stored_ns)
            # A placeholder adds to the device, but an erasure needs the one that is stored.
            indices = sorted(event.seq - batch.first_seq for event in events)
            source = batch.producer, batch.incarnation
            return batch_events(batch.route, batch.meta, None, *source, (), None, indices) if events else []

        async def query() -> list[Event[Any]]:
            events = await stored_versions(scanner, selection, record, lambda _, own: unreadable.append(own))
            index = await scanner.index(selection.device)
            for address, state in index.states.items() if index else ():
                # A latest value outlasts the retention.
                match = route.at(Address.parse(address)) if route.placeholders else route
                values = await scanner.latest_values(match, state) if has_snapshots(state.delivery) else ()
                events += (e for own in values for e in record(own, selected_in(scanner, own, selection)))
            return events

        events = await scanner.run(query)
        if any(event.operator is not None or event.result_id is not None for event in events):
            raise WiringError(
                f"{route.text} has the results of a pipeline, and only readings can be erased",
                fix="erase its input, which `meshfold why` lists, and the results follow",
                item="route",
            )
        versions = CurrentVersions(events)
        newest = {reading_of(event): versions.newest(event) or event for event in events}
        readings = [event for event in newest.values() if not versions.is_erased(event)]
        since_ns = min((event.time for event in events), default=0)
        is_limited = bool(unreadable or scanner.since_ns)
        return Erasable(route, readings, len(newest) - len(readings), since_ns, dict(stored_ns), is_limited)

    async def erase(self, found: Erasable) -> None:
        """Store the erasures.

        :raises GrantDenied: unless this node administers the route, and has `corrects` for it
        :raises MeshfoldError: the errors of `node.bridge.append`
        """
        by_match = defaultdict[Route[Any], list[Event[Any]]](list)
        for event in found.readings:
            by_match[event.route].append(event)
        for route in by_match:
            if not self._routes.log.opener.may_own(route):
                raise self._denied(found.route)
        for route, events in by_match.items():
            for some in batched(events, BATCH_EVENTS, strict=False):
                await self._append(route, [(WITHDRAWN, self._envelope(event)) for event in some])

    def _envelope(self, event: Event[Any]) -> dict[str, Any]:
        return self._corrector.envelope(first_id(event), event.version) | {
            "device": event.device,
            "key": event.key,
            "time": event.time,
            "clock": None if event.clock == "system" else event.clock,
            "taints": [Taint.STATE_ERASED],
            "_reading": event.reading_digest,
        }

    async def _append(self, route: Route[Any], records: list[tuple[object, dict[str, Any]]]) -> None:
        graph = self._me.graph

        async def authorize(_: ApiGroup) -> ProducerId:
            joined = await self._voters.ask(DURABLE_JOIN_ERASERS, JoinCorrectors(route.address))
            if joined.group is None:
                raise self._denied(route)
            return ProducerId.named(f"erasures {graph.producer.hex()}", graph.incarnation, joined.group)

        await self._appender().append_corrections(route, records, authorize, PROGRESS_S)

    def _denied(self, route: Route[Any]) -> GrantDenied:
        pattern = "/".join("*" if "{" in part else part for part in route.addr.short.split("/"))
        return GrantDenied(
            f"{self._me.name} may not erase the readings of {route.text}",
            fix=f'to allow it, add `corrects = ["{pattern}"]` to a role of {member_of(self._me.name)}'
            " in rules.toml, and run `meshfold rules apply`",
            action="corrects",
            route=route.text,
        )
