"""`NodeReadings`: implements `Node.publish` with an `id`, `Node.replace` and `Node.withdraw`."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.durations import instant_ns
from meshfold_core.errors import MeshfoldError, TransportTimeout, WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.keys import plain_key
from meshfold_core.model.route import Route
from meshfold_core.model.versions import WITHDRAWN, publish_version
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.durable.reading_table import IDS_DEFAULT, ReadingId
from meshfold_mesh.durable.reading_writer import ReadingWriter
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.durable.writing.outgoing import DurablePublisher
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.node.appender import is_of_token
from meshfold_mesh.node.corrector import Corrector
from meshfold_mesh.node.eraser import Eraser
from meshfold_mesh.node.tokens.principal import TokenPrincipal

__all__ = ("NodeReadings", "reading_id")

#: The calls that share one transaction.
CALLS_MAX: Final = 4096


def reading_id(route: Route[Any], own_id: object, value: object, envelope: dict[str, Any]) -> ReadingId:
    """Validate the arguments of `Node.publish` with an `id`, or of `Node.withdraw`."""
    if type(own_id) not in (str, int):
        raise WiringError(f"id cannot be {own_id!r:.100}", fix="pass a str or an int", item="id")
    key = envelope.get("key")
    time = envelope.get("time")
    if time is None and value is WITHDRAWN:
        fix = "pass its `time`, or its event id instead"
        raise WiringError("an id identifies a reading only together with its time", fix=fix, item="time")
    return ReadingId.of(
        str(own_id),
        envelope.get("device"),
        key if key is None or isinstance(key, str) else str(plain_key(key)),
        None if time is None else instant_ns(time, "time"),
        None if value is WITHDRAWN else route.encode_value(value),
    )


@dataclass(frozen=True, slots=True)
class _Call:
    reading: ReadingId
    value: object
    envelope: dict[str, Any]
    done: asyncio.Future[Event[Any] | None]


class NodeReadings:
    """Use it in the node's event loop."""

    def __init__(self, me: ThisNode, routes: DurableRoutes, corrector: Corrector, eraser: Eraser) -> None:
        self.eraser = eraser
        self._me = me
        self._routes = routes
        self._corrector = corrector
        self._room = me.graph.flow.room
        self._writers: dict[str, ReadingWriter] = {}
        #: by address, while a task works on them
        self._calls: dict[str, list[_Call]] = {}

    def writer(self, route: Route[Any]) -> ReadingWriter:
        """Return the writer of a route. Thread-safe."""
        new = ReadingWriter(self._me, self._routes, route, self._corrector)
        writer = self._writers.setdefault(route.address, new)
        writer.route = route
        return writer

    async def publish(
        self,
        share: DurablePublisher,
        reading: ReadingId,
        value: object,
        envelope: dict[str, Any],
        timeout_s: float,
    ) -> Event[Any] | None:
        """Publish the next version of a reading, and wait until it is on disk. Return None for a repeat."""
        scope: Scope = self._routes.committer.scope
        call = _Call(reading, value, envelope, scope.loop.create_future())
        if (address := share.route.address) not in self._calls:
            self._calls[address] = []
            # Published events cannot be taken back, so a caller that gives up does not interrupt it.
            scope.spawn(f"saving the readings of {share.route.text}", self._work(share))
        self._calls[address].append(call)
        async with _within(share.route, timeout_s):
            return await call.done

    async def _work(self, share: DurablePublisher) -> None:
        waiting = self._calls[share.route.address]
        calls: list[_Call] = []
        writer = self.writer(share.route)
        writer.limits[""] = IDS_DEFAULT
        try:
            while calls := waiting[:CALLS_MAX]:
                del waiting[:CALLS_MAX]
                try:
                    outcomes = await self._transaction(share, writer, calls)
                except MeshfoldError as error:
                    outcomes = [error] * len(calls)
                for call, outcome in zip(calls, outcomes, strict=True):
                    _settle(call, outcome)
        finally:
            del self._calls[share.route.address]
            for call in (*calls, *waiting):
                _settle(call, _closed(share))

    async def _transaction(
        self, share: DurablePublisher, writer: ReadingWriter, calls: list[_Call]
    ) -> list[Event[Any] | Exception | None]:
        async def seal() -> None:
            await poll_until(lambda: share.state == "closed" or share.seal_held())
            if share.state == "closed":
                raise _closed(share)

        async def publish(value: object, envelope: dict[str, Any]) -> Event[Any]:
            return await self._publish(share, value, envelope, seal)

        outbox = share.outbox
        await poll_until(lambda: share.state == "closed" or (outbox.is_open and share.writer.can_seal))
        await outbox.until(lambda: share.state == "closed" or not outbox.is_full)
        outcomes: list[Event[Any] | Exception | None] = []
        async with writer.turn():
            readings = [call.reading for call in calls]
            if await self._corrector.may_correct_others(share.route):
                await writer.search(readings, of_others=True)
            else:
                await writer.search(writer.missing(reading for reading in readings if reading.value))
                await writer.search([reading for reading in readings if not reading.value], of_others=True)
            async with share.holding():
                await seal()
                for call in calls:
                    try:
                        outcomes.append(
                            await writer.publish(call.reading, call.value, call.envelope, publish)
                        )
                    except (MeshfoldError, TypeError, ValueError) as error:
                        outcomes.append(error)
                await seal()
                written = self._routes.committer.write((), writer.take_values())
        await written.wait()
        return outcomes

    async def _publish(
        self,
        share: DurablePublisher,
        value: object,
        envelope: dict[str, Any],
        make_room: Callable[[], Awaitable[None]] | None = None,
    ) -> Event[Any]:
        if not self._room(share.route):
            if make_room is not None:
                await make_room()
            await poll_until(lambda: self._room(share.route))
        event = publish_version(self._me.graph, share.route, value, envelope)
        share.attribution.count()
        return event

    async def correct(
        self,
        route: Route[Any],
        event: Event[Any] | str,
        value: object,
        share_of: Callable[[Route[Any]], DurablePublisher],
        timeout_s: float,
        client: tuple[TokenPrincipal, str | None] | None = None,
    ) -> Event[Any]:
        """Publish a value or `WITHDRAWN` in place of a stored reading. See `Node.replace`.

        :param client: the token for which a server does that, and the producer name that it has stated
        """
        async with _within(route, timeout_s):
            reading = await self._corrector.find(route, event, timeout_s)
            route = reading.route
            stored = reading.event
            envelope = self._corrector.envelope(reading.first, reading.version) | {
                "device": stored.device,
                "key": stored.key,
                "time": stored.time,
                "clock": None if stored.clock == "system" else stored.clock,
                "labels": stored.labels,
                "correlation": stored.correlation,
                "_reading": stored.reading_digest,
            }
            if client is not None:
                principal, producer = client
                is_own = reading.producer_id is not None and is_of_token(
                    reading.producer_id, principal.name, producer
                )
                principal.require(
                    "publishes" if is_own and principal.allows("publishes", route.addr.short) else "corrects",
                    route.addr.short,
                )
                envelope["guards"] = [principal.name]
            if reading.producer != self._me.graph.producer:
                return await self._corrector.append(route, value, envelope, reading.producer_id, timeout_s)
            share = share_of(route)
            correction = await self._publish(share, value, envelope)
            self._corrector.count(correction)
            is_needed = not route.local and (client is not None or self._me.context.temporary_state)
            await share.reached("broker" if is_needed else "local", None)
            return correction


@contextlib.asynccontextmanager
async def _within(route: Route[Any], timeout_s: float) -> AsyncGenerator[None]:
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise TransportTimeout(
            f"the reading of {route.text} was not stored within {timeout_s:g} s",
            fix="it is safe to repeat the call",
            subject=route.text,
            timeout_s=timeout_s,
        ) from None


def _closed(share: DurablePublisher) -> WiringError:
    return WiringError(f"the bridge of {share.route.text} is closed", item=share.route.text)


def _settle(call: _Call, outcome: Event[Any] | Exception | None) -> None:
    if call.done.done():
        return
    if isinstance(outcome, Exception):
        call.done.set_exception(outcome)
    else:
        call.done.set_result(outcome)
