"""`StoredCauses`: reads the events of a lineage query from the store, with the permissions of this node."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Container, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import structs

from meshfold_core.errors import GrantDenied, MeshfoldError, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.route import Route
from meshfold_mesh.durable.lazy_log import LazyLog
from meshfold_mesh.presence.discovery import Discovery
from meshfold_mesh.protocol.lineage import Cause, LocatedRoute, ProvisionalCause, RemovedCause, unknown_event
from meshfold_mesh.protocol.local_routes import LocalRoute
from meshfold_mesh.protocol.value_preview import preview_event, preview_json

if TYPE_CHECKING:
    from meshfold_mesh.durable.history.lookup import StoredEvent

__all__ = ("ParentRange", "StoredCause", "StoredCauses")

#: Seconds to wait for a voter, and for each batch of the store.
VOTER_S: Final = 3.0
BATCH_S: Final = 15.0

#: As in `Event.parent_ranges`.
ParentRange = tuple[bytes, bytes, bytes, int, int, int]


class StoredCause(NamedTuple):
    """An event whose causes are not resolved yet, or the reason why the store does not provide it."""

    cause: Cause
    parents: tuple[ParentRange, ...] = ()
    #: the event that started its chain
    causality: str = ""
    #: whether its route has other events of its run. Otherwise it may be from a route of the same name
    is_located: bool = False
    #: False if its route has mirrors, so that nodes may know it whatever the reason why it is missing
    is_final: bool = True
    #: whether it is a result that was superseded, replaced or withdrawn
    is_superseded: bool = False


class StoredCauses:
    """The lookups of one query."""

    def __init__(self, store: LazyLog, discovery: Discovery) -> None:
        self._store = store
        self._discovery = discovery
        #: the local routes of this node by tag, and whether its process has failed to respond
        self._own: dict[bytes, LocalRoute] = {}
        self._is_own_silent = False
        #: by producer and tag: the node and the name of a local route of another node
        self._remote: dict[tuple[bytes, bytes], tuple[str, str] | None] = {}
        self._routes: dict[bytes, LocatedRoute] = {}
        #: the site of each producer that was seen in a mirror
        self._sites: dict[bytes, str] = {}
        #: the sites whose mirrors are searched first
        self._likely_sites: set[str] = set()
        #: node and task, by producer and writer
        self._names: dict[tuple[bytes, bytes], tuple[str, str | None]] = {}
        #: The first error. The store is not queried again after it.
        self._failure = ""

    async def find(self, ids: Iterable[str]) -> dict[str, StoredCause]:
        """Return a result for each id, except for malformed ids and those of live routes."""
        by_route = defaultdict[bytes, list[str]](list)
        for event_id in ids:
            with contextlib.suppress(WiringError):
                by_route[parse_event_id(event_id)[2]].append(event_id)
        results: dict[str, StoredCause] = {}
        for tag, of_route in by_route.items():
            # A route may have been local at one time, and stored at the broker at another.
            own = await self._find_own(tag, of_route)
            rest = [event_id for event_id in of_route if not (event_id in own and own[event_id].cause.known)]
            stored = await self._find_at_broker(tag, rest) if rest else {}
            results |= stored | own | {event_id: row for event_id, row in stored.items() if row.cause.known}
            for event_id in (event_id for event_id in rest if event_id not in own and not self._failure):
                if event_id not in stored or stored[event_id].cause.missing in ("not_stored", "expired"):
                    results |= await self._find_remote(event_id)
            if not own:
                # The producer may have turned out to be on this machine.
                results |= await self._find_own(tag, [key for key in rest if _is_local(results.get(key))])
        return results

    def is_purged(self, event_id: str) -> bool:
        """Return whether the route of an event that `find` has got was ever purged."""
        located = self._routes.get(parse_event_id(event_id)[2])
        return located is not None and located.purged_ms > 0

    async def newest(self, address: Address, count: int) -> dict[str, int]:
        """Return the result of `NewestEvents`. It is empty for a live or local route, or without permission.

        :raises MeshfoldError, TimeoutError: if the store cannot be read
        """
        from meshfold_mesh.durable.history.newest import NewestEvents

        with contextlib.suppress(GrantDenied):
            async with asyncio.timeout(VOTER_S):
                state = await self._store.state(address)
            if state is not None:
                scanner = self._store.routes.scanner(state.route_at(address), BATCH_S)
                return await NewestEvents(scanner, count).run()
        return {}

    async def _find_own(self, tag: bytes, ids: list[str]) -> dict[str, StoredCause]:
        try:
            if tag not in self._own and not self._is_own_silent:
                self._own[tag] = await self._store.local.locate(tag)
        except MeshfoldError:
            # Its events are then reported as those of any node that does not respond.
            self._is_own_silent = True
        if (own := self._own.get(tag)) is None or own.state is None or not ids:
            return {}
        try:
            return await self._read(
                own.state.route_at(Address.parse(own.address)).with_options(local=True), ids
            )
        except (MeshfoldError, TimeoutError) as error:
            return _unknown(ids, silent=[f"{self._store.local.holder(tag).name}: {error}"])

    async def _find_remote(self, event_id: str) -> dict[str, StoredCause]:
        producer, _, tag, _ = parse_event_id(event_id)
        if (producer, tag) not in self._remote:
            self._remote[producer, tag] = None
            with contextlib.suppress(MeshfoldError, TimeoutError):
                async with asyncio.timeout(VOTER_S):
                    self._remote[producer, tag] = await self._locate_remote(producer, tag)
        if (place := self._remote[producer, tag]) is None:
            return {}
        return _unknown([event_id], node=place[0], route=place[1], missing="local")

    async def _locate_remote(self, producer: bytes, tag: bytes) -> tuple[str, str] | None:
        own = self._store.local.holder(tag).tag
        if producer == own:
            return None
        node = await self._discovery.find(id=producer.hex())
        if node is None and (task := await self._discovery.find_task(producer)).node:
            node = await self._discovery.find(id=task.node_id)
        if node is None or node.tag == own:
            return None
        located = await self._store.local.locate_at(node, tag)
        if located.state is not None:
            self._own[tag] = located
        return (node.name, Address.parse(located.address).short) if located.address else None

    async def _find_at_broker(self, tag: bytes, ids: list[str]) -> dict[str, StoredCause]:
        if not self._failure:
            try:
                return await self._find_in_route(tag, ids)
            except GrantDenied:
                return _unknown(ids, missing="denied")
            except (MeshfoldError, TimeoutError) as error:
                self._failure = f"the store: {str(error) or 'no voter responds'}"
        return _unknown(ids, silent=[self._failure])

    async def _find_in_route(self, tag: bytes, ids: list[str]) -> dict[str, StoredCause]:
        if tag not in self._routes:
            async with asyncio.timeout(VOTER_S):
                self._routes[tag] = await self._store.locate(tag)
        located = self._routes[tag]
        results = _unknown(ids, missing="denied") if located.is_denied else {}
        if located.state is not None and (own := [key for key in ids if self._site_of(key) is None]):
            try:
                results = await self._read(located.state.route_at(Address.parse(located.address)), own)
            except GrantDenied:
                results = _unknown(ids, missing="denied")
        if not (located.sites or located.has_denied_mirror):
            return results
        rest = [key for key in ids if not (key in results and results[key].is_located)]
        mirrored = await self._find_in_mirrors(located, rest)
        absent = _unknown(rest, missing="not_stored" if located.sites else "denied")
        for event_id in rest:
            result = mirrored.get(event_id, absent[event_id])
            local = results.get(event_id)
            if local is not None and local.cause.missing != "denied" and not result.is_located:
                result = local
            results[event_id] = result._replace(is_final=False)
        return results

    def _site_of(self, event_id: str) -> str | None:
        return self._sites.get(parse_event_id(event_id)[0])

    async def _find_in_mirrors(self, located: LocatedRoute, ids: list[str]) -> dict[str, StoredCause]:
        """An id does not name its site, so the mirrors are searched until one has events of its run."""
        results: dict[str, StoredCause] = {}
        for site in sorted(located.sites, key=lambda site: site not in self._likely_sites):
            if not (wanted := [key for key in ids if self._site_of(key) in (None, site)]):
                continue
            mirror = Address.parse(located.mirror).at_site(site)
            async with asyncio.timeout(VOTER_S):
                state = (await self._store.locate(mirror.tag)).state
            if state is None:
                continue
            for event_id, result in (await self._read(state.route_at(mirror), wanted)).items():
                if result.is_located or len(located.sites) == 1:
                    results[event_id] = result
                if result.cause.known:
                    self._sites[parse_event_id(event_id)[0]] = site
            ids = [key for key in ids if not (key in results and results[key].is_located)]
        return results

    async def _read(self, route: Route[Any], ids: list[str]) -> dict[str, StoredCause]:
        from meshfold_mesh.durable.history.lookup import EventLookup

        events: list[StoredEvent] = []
        lookup = EventLookup(self._store.routes.scanner(route, BATCH_S), ids)
        missing = await lookup.run(events.append)
        results = {
            event_id: StoredCause(RemovedCause.of(event_id, route.text, "erased"), is_located=True)
            for event_id in await lookup.erased(events)
        }
        unnamed = [
            (_cause_of(stored, lookup.obsolete), stored.event.producer, stored.writer, stored.is_copy)
            for stored in events
            if stored.event.id not in results
        ]
        for event_id, reason in missing.items():
            result = _unknown([event_id], route=route.text, missing=reason)[event_id]
            results[event_id] = result._replace(is_located=lookup.has_run_of(event_id))
        for result, producer, writer, is_copy in unnamed:
            if (producer, writer) not in self._names:
                self._names[producer, writer] = await self._name(route, producer, writer)
            node, task = self._names[producer, writer]
            if is_copy and (route.addr.site is None or parse_event_id(result.cause.event)[2] == route.tag):
                cause = structs.replace(result.cause, node=producer.hex(), reported_by=node)
            else:
                cause = structs.replace(result.cause, node=node, task=task)
            results[cause.event] = result._replace(cause=cause)
            # With `at_site("*")`, the device of a result begins with the site of its causes.
            self._likely_sites.add(route.addr.site or (cause.device or "").partition("/")[0])
        return results

    async def _name(self, route: Route[Any], producer: bytes, writer: bytes) -> tuple[str, str | None]:
        if route.addr.site is not None:
            return self._store.routes.log.name_of(writer), None
        task = None
        if producer != writer and not self._failure:
            with contextlib.suppress(MeshfoldError, TimeoutError):
                async with asyncio.timeout(VOTER_S):
                    task = (await self._discovery.find_task(producer)).task or None
        if route.local:
            return self._store.local.holder(route.addr.tag).name, task
        # After a takeover, the node that runs a task is not the one that has signed its earlier outputs.
        identity = await self._store.routes.log.writers.identity(route.addr, writer)
        return writer.hex() if identity is None else identity.name, task


def _is_local(result: StoredCause | None) -> bool:
    return result is not None and result.cause.missing == "local"


def _unknown(ids: list[str], **fields: Any) -> dict[str, StoredCause]:
    return {event_id: StoredCause(structs.replace(unknown_event(event_id), **fields)) for event_id in ids}


def _cause_of(stored: StoredEvent, obsolete: Container[str]) -> StoredCause:
    event = stored.event
    cause = (ProvisionalCause if event.provisional else Cause)(
        event=event.id,
        route=event.route.text,
        node="",
        operator=event.operator,
        taints=event.taints,
        time=event.time,
        trace=event.trace.hex(),
        causes=[],
        known=True,
        parents=sum((last - first) // step + 1 for *_, first, last, step in event.parent_ranges),
        truncated=False,
        device=event.device,
        key=event.key,
        value=preview_event(event if stored.has_value else None, preview_json) or None,
        stored=True,
    )
    return StoredCause(
        cause,
        tuple(event.parent_ranges),
        event.causality,
        is_located=True,
        is_superseded=stored.is_superseded or event.id in obsolete,
    )
