"""`ReadingWriter`: publishes the readings of one route that have ids, for its sources and for `Node.publish`.

A repeat of any version is dropped, and another value becomes a replacement.

Invariant: the transaction that writes an event also saves its row of the `ReadingTable`. The store is
searched only for readings that the table may lack. If that is not possible, the reading is published with a
taint, so that an offline node neither stalls nor loses it.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Sequence
from typing import Any, Final, Protocol

from meshfold_core.errors import MeshfoldError, TransportTimeout, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.ids import event_id, parse_event_id
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.model.versions import WITHDRAWN
from meshfold_mesh.durable.history.stored_readings import Place, stored_readings
from meshfold_mesh.durable.reading_table import (
    IDS_DEFAULT,
    KnownReading,
    ReadingId,
    ReadingTable,
)
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.replicas import member_of
from meshfold_native import value_digest

__all__ = ("PublishEvent", "ReadingWriter")

#: Seconds for which a search of the store may make no progress.
SEARCH_S: Final = 10.0

_log = get_logger("meshfold.mesh")

#: Publishes a value or `WITHDRAWN` with an envelope, on the route of the writer.
type PublishEvent = Callable[[object, dict[str, Any]], Awaitable[Event[Any]]]


class Corrections(Protocol):
    """See `Corrector`."""

    def envelope(self, first: str, version: int) -> dict[str, Any]: ...

    async def append(self, route: Route[Any], value: object, envelope: dict[str, Any]) -> Event[Any]: ...

    def count(self, event: Event[Any]) -> None: ...


class ReadingWriter:
    """Use it in the node's event loop, and only during a `turn`."""

    def __init__(
        self, me: ThisNode, routes: DurableRoutes, route: Route[Any], corrections: Corrections
    ) -> None:
        self._me = me
        self._routes = routes
        self.route = route
        self._corrections = corrections
        self._name = f"readings/{route.address}"
        self.table = ReadingTable(self._name)
        self._is_loaded = False
        self._turn = asyncio.Lock()
        #: how many readings each user of the table wants it to keep
        self.limits: dict[str, int] = {}
        #: the readings of this turn that the store may have, and the error of the search
        self.unchecked: set[bytes] = set()
        self.search_error: MeshfoldError | None = None

    @contextlib.asynccontextmanager
    async def turn(self) -> AsyncGenerator[None]:
        """Let one transaction use the table. Enter it before `DurablePublisher.holding`.

        It raises the errors of `LocalStore`.
        """
        async with self._turn:
            if not self._is_loaded:
                await self._routes.committer.wait_for_writes()
                store = self._routes.committer.store
                chunks = await store.scan(ReadingTable.chunks_of(self._name))
                self.table = ReadingTable(self._name, chunks, await store.get(self._name))
            self.unchecked = set()
            self.search_error = None
            # After an error, the table may have rows whose events are not written.
            self._is_loaded = False
            yield
            self._is_loaded = True

    def take_values(self) -> dict[str, bytes]:
        """Return the store updates for the transaction of this turn."""
        return self.table.take_values(max(self.limits.values(), default=IDS_DEFAULT))

    @property
    def unknown_until_ns(self) -> int:
        """The event time before which this member may have stored readings that the table has never had."""
        me = self._me
        until_ns = 0 if me.predecessors is None else me.predecessors.replaced_ms * 10**6
        if (restore := self._routes.log.restores.found.get(self.route.address)) is not None:
            until_ns = max(until_ns, restore.found_ns)
        if me.context.temporary_state:
            until_ns = max(until_ns, me.earlier_runs_end_ns)
        return until_ns if member_of(me.name) == me.name else 2**63

    def missing(self, readings: Iterable[ReadingId]) -> list[ReadingId]:
        """Return the readings that the table lacks, although this member may have stored them."""
        until_ns = self.unknown_until_ns
        table = self.table
        return [
            reading
            for reading in readings
            if reading.identity not in table
            and ((reading.time_ns or 0) < until_ns or table.may_have_forgotten(reading))
        ]

    async def search(
        self, readings: Sequence[ReadingId], *, of_others: bool = False, unmarked: Collection[bytes] = ()
    ) -> None:
        """Add those readings to the table that the store has. If it cannot be read, they are `unchecked`.

        :param of_others: whether the readings of any producer count, and not only those of this member
        :param unmarked: the identities of readings that were stored without their ids, if at all
        """
        places = {
            reading: (reading.device, reading.key, reading.time_ns or 0)
            for reading in readings
            if reading.scope == "time" and reading.identity not in self.table
        }
        if not (places and self.route.has_history):
            return
        if (stored := await self._stored(set(places.values()))) is None:
            self.unchecked.update(reading.identity for reading in places)
            return
        me = self._me
        own = {me.graph.producer, *(me.predecessors.tags if me.predecessors else ())}
        of_others |= member_of(me.name) != me.name
        for reading, place in places.items():
            digests = (reading.digest, None) if reading.identity in unmarked else (reading.digest,)
            versions = [event for event in stored.get(place, ()) if event.reading_digest in digests]
            candidates = _known(reading, versions)
            mine = [known for known in candidates if known.producer in own]
            if candidates := mine or (candidates if of_others else []):
                best = max(candidates, key=lambda known: known.has(reading.value))
                self.table.put(reading.identity, best)

    async def _stored(self, places: set[Place]) -> dict[Place, list[Event[Any]]] | None:
        policy_sync = self._routes.log.policy_sync
        if not (self.route.local or (policy_sync.is_online and policy_sync.hears_voters)):
            return None
        try:
            return await stored_readings(await self._routes.value_scanner(self.route, SEARCH_S), places)
        except MeshfoldError as error:
            _log.debug("the earlier readings of %s cannot be read: %s", self.route.text, error)
            self.search_error = error
            return None

    def is_repeat(self, reading: ReadingId) -> bool:
        """Return whether a version of a reading has its value."""
        return (known := self.table.get(reading)) is not None and known.has(reading.value)

    def _first_envelope(self, reading: ReadingId, envelope: dict[str, Any]) -> dict[str, Any]:
        envelope["_reading"] = reading.digest
        if reading.identity in self.unchecked:
            envelope["taints"] = [*(envelope.get("taints") or ()), Taint.DELIVERY_DUPLICATED]
        return envelope

    async def publish(
        self, reading: ReadingId, value: object, envelope: dict[str, Any], publish: PublishEvent
    ) -> Event[Any] | None:
        """Publish a value or `WITHDRAWN` as the next version of a reading. Return None if it is a repeat.

        :raises WiringError: if there is nothing to withdraw
        :raises MeshfoldError: the errors of `publish` and of `Corrector.append`
        """
        known = self.table.get(reading) if self.route.has_history else None
        if self.is_repeat(reading):
            return None
        if known is None and value is WITHDRAWN:
            raise self._not_found(reading)
        if known is not None and reading.time_ns in (None, known.time_ns):
            event = await self._correct(reading, known, value, envelope, publish)
            self.table.put(reading.identity, known.with_version(event.version, reading.value))
            return event
        if known is not None:
            # A record has moved to another time.
            await self._correct(reading, known, WITHDRAWN, {}, publish)
        event = await publish(value, self._first_envelope(reading, envelope))
        first = KnownReading.of(reading, event)
        if known is not None:
            first = first._replace(values=known.with_version(0, reading.value).values)
        self.table.put(reading.identity, first)
        return event

    async def correct_event(self, stored: Event[Any], value: object, publish: PublishEvent) -> Event[Any]:
        """Like `publish`, in place of the current version of a reading without an id. It needs no turn."""
        reading = ReadingId.of("", stored.device, stored.key, stored.time, None)._replace(digest=0)
        (known,) = _known(reading, [stored])
        return await self._correct(reading, known, value, {}, publish)

    async def _correct(
        self,
        reading: ReadingId,
        known: KnownReading,
        value: object,
        envelope: dict[str, Any],
        publish: PublishEvent,
    ) -> Event[Any]:
        first = event_id(known.producer, known.incarnation, self.route.addr.tag, known.seq)
        fields = {
            "device": reading.device,
            "key": reading.key,
            "time": known.time_ns,
            "_reading": reading.digest,
        }
        envelope = envelope | fields | self._corrections.envelope(first, known.version)
        if known.producer != self._me.graph.producer:
            return await self._corrections.append(self.route, value, envelope)
        event = await publish(value, envelope)
        self._corrections.count(event)
        return event

    def _not_found(self, reading: ReadingId) -> MeshfoldError:
        text = self.route.text
        if reading.identity in self.unchecked:
            return self.search_error or TransportTimeout(
                f"this node does not remember that reading of {text}, and cannot reach the store",
                fix="try again when it is online",
            )
        return WiringError(
            f"{text} has no reading with this id, device, key and time",
            fix="pass the same `device`, `key` and `time` as to `publish`",
            item="id",
        )


def _known(reading: ReadingId, versions: Iterable[Event[Any]]) -> list[KnownReading]:
    """Return the readings to which some versions belong."""
    by_first: dict[str, KnownReading] = {}
    for event in versions:
        first = event.replaces or event.id
        producer, incarnation, _, seq = parse_event_id(first)
        known = by_first.get(first) or KnownReading(
            reading.slot, producer, incarnation, seq, event.time, 0, b""
        )
        value = b"" if event.payload is None else value_digest(event.payload)
        by_first[first] = known.with_version(event.version, value)
    return list(by_first.values())
