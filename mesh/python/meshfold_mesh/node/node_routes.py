"""`NodeRoutes`: shares, reads, publishes and streams the routes of a node.

`publish` and `stream` create their bridges on first use, from the declaration of the route alone. No call has
options for the storage of a route: if each end chose for itself, a plain read of a durable route would
silently be at most once. Nor are the voters asked, so a node can publish before it has reached them.
"""

import asyncio
import contextlib
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from meshfold_consensus import Fence, Token
from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import MeshfoldError, TransportTimeout, WiringError, WouldBlock
from meshfold_core.graph import Graph
from meshfold_core.kernel.stream import EventStream
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.position import ParsedPosition, Position, parse_position
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route, check_route
from meshfold_core.model.versions import WITHDRAWN
from meshfold_mesh.base.pending import raise_pending
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.base.reply import DeferredReply, Reply, iterate_in
from meshfold_mesh.delivery.current_inputs import with_current_inputs
from meshfold_mesh.live.base import LEVELS, Level, Publisher, Subscriber
from meshfold_mesh.node.lifecycle import NodeLifecycle
from meshfold_mesh.node.processing.pipeline_runner import is_private
from meshfold_mesh.node.value_batch import PART_EVENTS, ValueBatch
from meshfold_mesh.telemetry.app_spans import in_active_trace
from meshfold_native import offer_corrections

if TYPE_CHECKING:
    from meshfold_mesh.durable.subscriptions.follower import StreamBatch
    from meshfold_mesh.durable.writing.attribution import RouteAttribution
    from meshfold_mesh.durable.writing.outgoing import DurablePublisher
    from meshfold_mesh.node.session import Session
    from meshfold_mesh.node.tokens.principal import TokenPrincipal

__all__ = ("NodeRoutes",)


#: How long, in seconds, the first `publish` on a live route waits for its consumers to discover this node.
ANNOUNCE_S: Final = 2.0

#: An event, or a function that waits for room and then publishes it.
type _Published[T] = Event[T] | Callable[[], Awaitable[Event[T]]]


class NodeRoutes:
    """Implements the methods of `Node` and `NodeBridge` with the same names. It is thread-safe."""

    def __init__(self, lifecycle: NodeLifecycle) -> None:
        self._lifecycle = lifecycle
        #: guards the lookup and creation of bridges, because any thread may be the first to use a route
        self._lock = threading.Lock()
        #: separate graphs that contain only the streams of durable routes
        self._tail_graphs: dict[str, Graph] = {}
        #: the last `timeout` of `publish`, which seldom changes, and its seconds
        self._last_timeout: tuple[Duration, float] = 0.0, 0.0

    def share(
        self,
        r: Route[Any],
        *,
        express: bool = False,
        fence: Fence | None = None,
        flow: FlowPolicy | None = None,
        grace: Duration | None = None,
        outbox_bytes: int | None = None,
        token: Token | None = None,
        declares_writer: bool = False,
    ) -> Publisher:
        """See `node.bridge.share`.

        :param declares_writer: whether results wait for the first event
        """
        grace = None if grace is None else to_seconds(grace, "grace")
        options = None
        if check_route(r).is_durable or outbox_bytes is not None or token is not None:
            from meshfold_mesh.durable.options import ShareOptions

            options = ShareOptions.of(r, outbox_bytes, token)

        def start(session: Session) -> Publisher:
            if grace is not None:
                session.bridge_factory.rule.limit_grace(r, grace)
            if options is None:
                # First, so that no request is accepted if the state cannot be shared.
                self._lifecycle.devices.publish_state(r)
                return session.bridge_factory.share(r, express, fence, flow)
            session.presence.hints.sharing_durably(r)
            publisher = session.store.routes.share(r, options, flow, express=express, fence=fence)
            if declares_writer:
                publisher.declare_writer()
            self._lifecycle.devices.publish_state(r)
            return publisher

        return self._lifecycle.declare(f"the bridge of {r.text}", start)

    def ensure_shared(self, r: Route[Any], *, declares_writer: bool = False) -> Publisher:
        """Return the publisher of a route, and share the route with default options if it has none."""
        with self._lock:
            return self._lifecycle.running().shared(r) or self.share(r, declares_writer=declares_writer)

    def publish[T](
        self, r: Route[T], value: T, until: Level | None, timeout: Duration, envelope: Envelope
    ) -> Reply[Event[T]]:
        """See `Node.publish`."""
        session = self._lifecycle.running()
        # `explain_keywords` would cost a call for each event.
        if "timestamp" in envelope:
            raise TypeError("publish() has no parameter 'timestamp': use `time`")
        given, timeout_s = self._last_timeout
        if timeout is not given:
            timeout_s = to_seconds(timeout, "timeout")
            self._last_timeout = timeout, timeout_s
        bridge, publisher, stored = self._publisher_of(session, check_route(r), until)
        envelope = _with_causes(session, envelope)
        # Publishing before the coroutine starts keeps the events in call order.
        try:
            event = publisher.try_publish(r, value, **envelope)
        except WouldBlock:
            event = None
        level = until or _default_level(session)
        if stored is not None and event is not None and r.linger is None:
            wait = partial(stored.wait_for_event, level, event.seq, timeout_s)
            if until is not None:
                # It flushes the route, and its error is logged, even if nobody awaits it.
                wait = partial(_same, wait())
            return DeferredReply(wait, event, session.scope.loop)
        published = event or partial(publisher.apublish, r, value, **envelope)
        if stored is None:
            return self._lifecycle.reply(_finish_live(published, bridge, timeout_s))
        # With `linger`, the caller has passed `until` to flush the route.
        awaited = level if _waits_for_storage(bridge, until) else None
        return self._lifecycle.reply(_finish_durable(published, bridge, awaited, timeout_s))

    def publish_reading(
        self,
        r: Route[Any],
        own_id: object,
        value: object,
        until: Level | None,
        timeout: Duration,
        given: Envelope,
    ) -> Reply[Any]:
        """See `Node.publish` with an `id`, and `Node.withdraw` for the value `WITHDRAWN`."""
        from meshfold_mesh.node.corrector import require_corrections
        from meshfold_mesh.node.node_readings import reading_id

        session = self._lifecycle.running()
        require_corrections(session.me, check_route(r))
        timeout_s = to_seconds(timeout, "timeout")
        envelope: dict[str, Any] = dict(_with_causes(session, given))
        reading = reading_id(r, own_id, value, envelope)
        share = self._durable_share(session, r, until)

        async def publish() -> Event[Any] | None:
            event = await session.readings.publish(share, reading, value, envelope, timeout_s)
            await share.reached(until or _default_level(session), timeout_s)
            return event

        return self._lifecycle.reply(publish())

    def correct(
        self,
        route_of: Callable[[], Awaitable[Route[Any]]],
        event: Event[Any] | str,
        value: object,
        timeout: Duration,
        client: tuple[TokenPrincipal, str | None] | None = None,
    ) -> Reply[Event[Any]]:
        """See `Node.replace`, and `Node.withdraw` for the value `WITHDRAWN`."""
        from meshfold_mesh.node.corrector import require_corrections

        session = self._lifecycle.running()
        session.trust.require_member()
        timeout_s = to_seconds(timeout, "timeout")
        if not isinstance(event, Event):
            parse_event_id(str(event))

        async def correct() -> Event[Any]:
            require_corrections(session.me, route := await route_of())
            if value is not WITHDRAWN:
                route.encode_value(value)
            share_of = partial(self._durable_share, session, until=None)
            return await session.readings.correct(route, event, value, share_of, timeout_s, client)

        return self._lifecycle.reply(correct())

    def _durable_share(self, session: Session, r: Route[Any], until: Level | None) -> DurablePublisher:
        *_, share = self._publisher_of(session, r, until)
        assert share is not None
        return share

    def publish_many(
        self,
        r: Route[Any],
        values: object,
        times: object,
        keys: object,
        until: Level | None,
        timeout: Duration,
    ) -> Reply[int]:
        """See `Node.publish_many`."""
        session = self._lifecycle.running()
        graph = session.me.graph
        timeout_s = to_seconds(timeout, "timeout")
        envelope = _with_causes(session, {})
        batch = ValueBatch(check_route(r), values, times, keys, envelope)
        bridge, publisher, stored = self._publisher_of(session, r, until)
        is_stored = stored is not None
        is_one_part = batch.count <= PART_EVENTS
        if is_one_part:
            batch.check(0)
            # Publishing before the coroutine starts keeps the events in call order.
            with batch.noting_progress():
                batch.try_publish(publisher, graph, batch.count)

        async def publish_parts() -> None:
            for start in range(0, batch.count, PART_EVENTS):
                if is_stored:
                    await bridge.wait_for_published("local", timeout_s)()
                else:
                    await _wait_until_sent(bridge, timeout_s)
                await batch.publish(publisher, graph, min(batch.count, start + PART_EVENTS))

        async def finish() -> int:
            for start in () if is_one_part else range(0, batch.count, PART_EVENTS):
                batch.check(start)
                await asyncio.sleep(0)
            with batch.noting_progress():
                await (batch.publish(publisher, graph, batch.count) if is_one_part else publish_parts())
                if is_stored and _waits_for_storage(bridge, until):
                    await bridge.reached(until or _default_level(session), timeout_s)
                elif not is_stored and bridge.state != "ready":
                    await _wait_for_discovery(bridge, min(timeout_s, ANNOUNCE_S))
            return batch.count

        return self._lifecycle.reply(finish())

    def _publisher_of(
        self, session: Session, r: Route[Any], until: Level | None
    ) -> tuple[Publisher, Graph | RouteAttribution, DurablePublisher | None]:
        """Share a route. Return its bridge, what the caller publishes through, and its durable bridge."""
        session.trust.require_member()
        stored = session.store.shared(r.address)
        bridge = stored or self.ensure_shared(r)
        stored = stored or session.store.shared(r.address)
        if until is not None:
            _require_level(r, until, is_stored=stored is not None)
        if stored is None:
            return bridge, session.me.graph, None
        if stored.highest_token:
            # The readers in this node's graph would get the event before the voters reject it.
            stored.require_leadership()
        return bridge, stored.attribution.publisher(), stored

    def append[T](
        self,
        r: Route[T],
        records: list[tuple[T, Envelope]],
        producer: str | None,
        sequence: int | None,
        principal: TokenPrincipal | None,
        timeout: Duration,
        *,
        is_origin: bool,
    ) -> Reply[list[Event[T]]]:
        """See `node.bridge.append`."""
        from meshfold_mesh.node.appender import AppendingToken, check_append

        session = self._lifecycle.running()
        session.trust.require_member()
        check_append(r, len(records), producer, sequence)
        timeout_s = to_seconds(timeout, "timeout")
        if traced := in_active_trace(session.diagnostics.recorder, {}):
            records = [(value, own if "traceparent" in own else traced | own) for value, own in records]
        records = [(value, with_current_inputs(envelope)) for value, envelope in records]

        async def append() -> list[Event[T]]:
            token = (
                None if principal is None else AppendingToken(principal.name, session.authenticator.version)
            )
            return await session.appender.append(
                r, records, producer, sequence, timeout_s, token, is_origin=is_origin
            )

        return self._lifecycle.reply(append())

    def stream_batches[T](
        self, r: Route[T], since: Position, cursor: str | None, *, provisional: bool, corrections: bool
    ) -> AsyncGenerator[StreamBatch[T]]:
        """See `Node.stream`, with `batches=True`."""
        from meshfold_mesh.durable.subscriptions.follower import Follower

        start = parse_position(since, ("first", "now", "time"))
        if not r.has_history or r.placeholders:
            fix = 'use a route with retention="7d" and without placeholders, or remove batches=True'
            raise WiringError(f"{r.text} cannot be read with a cursor", fix=fix, item=r.text)
        session = self._lifecycle.running()
        if not session.trust.allows(Action.OWN, r):
            session.trust.require(Action.PAYLOAD_OPEN, r)
        is_shared = r.local or session.store.shared(r.address) is not None
        follower = Follower(session.store.routes.log, session.diagnostics.refusals, r, is_shared=is_shared)
        batches = follower.batches(start, cursor, provisional=provisional, corrections=corrections)
        return iterate_in(session.scope.loop, batches)

    def read(self, r: Route[Any], *, since: Position | None = None, latest: bool = False) -> Subscriber:
        """See `node.bridge.read`."""
        options = None
        if check_route(r).is_durable or latest or since is not None:
            from meshfold_mesh.durable.options import ReadOptions, require_durable

            require_durable(r, "since= and latest= do not apply")
            if not latest and r.has_history and (since is not None or not r.latest):
                options = ReadOptions("at_least_once", parse_position("first" if since is None else since))
            elif since is None:
                options = ReadOptions("latest")
            else:
                raise WiringError("since= does not apply to latest values", fix="remove it", item="since")
        return self._lifecycle.declare(f"the bridge of {r.text}", lambda session: session.read(r, options))

    def ensure_read(self, r: Route[Any], session: Session) -> None:
        """Read a route with default options, unless it is read already or never leaves this node."""
        with self._lock:
            # `read` rejects a route with both if it is already read for every event.
            if not is_private(r) and ((r.latest and r.has_history) or not session.bridges.is_read(r.address)):
                self.read(r)

    def stream[T](
        self, r: Route[T], now: ParsedPosition, capacity: int, *, provisional: bool, corrections: bool
    ) -> EventStream[T]:
        """See `Node.stream`, for the position `now`. All such streams of a route share one reader."""
        is_tail = r.has_history and not r.latest
        graph = self._tail_graph(r) if is_tail else self._lifecycle.graph
        stream = graph.stream(
            r, replay_latest=r.latest, capacity=capacity, overflow="drop_oldest", provisional=provisional
        )
        if corrections:
            offer_corrections(graph, stream.number)
        stream._check_thread = self._check_stream_thread  # pyright: ignore[reportPrivateUsage] - not public API
        if not r.is_durable:
            stream.exclude(partial(self._is_retained, now.value))
        try:
            read = partial(self._tail, r, now) if is_tail else partial(self.ensure_read, r)
            self._lifecycle.declare(f"the stream of {r.text}", read)
        except BaseException:
            stream.close()
            raise
        return stream

    def _check_stream_thread(self) -> None:
        if (session := self._lifecycle.connected()) is not None:
            reject_in_loop("waiting for an event", "write `async for event in stream`", session.scope.loop)

    def _tail_graph(self, r: Route[Any]) -> Graph:
        """Return the graph for the streams of a durable route.

        A route with placeholders gets its own graph, because it would otherwise receive the events of
        overlapping routes twice.
        """
        name = r.address if r.placeholders else ""
        with self._lock:
            if name not in self._tail_graphs:
                self._tail_graphs[name] = Graph()
            return self._tail_graphs[name]

    def _tail(self, r: Route[Any], now: ParsedPosition, session: Session) -> None:
        session.trust.require(Action.META_READ, r)
        session.scope.call_soon_threadsafe(lambda: session.tail(r, self._tail_graph(r), now))

    def _is_retained(self, since_ns: int, event: Event[Any]) -> bool:
        """Return whether an event is an old retained value, which the bridge fetched when it started.

        Only retained values are filtered by their timestamps, so clock skew cannot hide a new event.
        """
        session = self._lifecycle.connected() if event.time < since_ns else None
        bridge = None if session is None else session.bridges.incoming.get(event.route.address)
        return bridge is not None and event.seq < bridge.inlet.attach_seq(event.producer, event.incarnation)


def _with_causes(session: Session, envelope: Envelope) -> Envelope:
    """Return an envelope that continues the trace and the lineage of the calling code."""
    if not envelope.get("parents"):
        envelope = in_active_trace(session.diagnostics.recorder, envelope)
    return with_current_inputs(envelope)


def _same[T](value: T) -> T:
    return value


async def _finish_durable[T](
    published: _Published[T], bridge: Publisher, level: Level | None, timeout_s: float
) -> Event[T]:
    event = await published() if callable(published) else published
    if level is not None:
        await bridge.reached(level, timeout_s)
    return event


async def _finish_live[T](published: _Published[T], bridge: Publisher, timeout_s: float) -> Event[T]:
    event = await published() if callable(published) else published
    if bridge.state != "ready":
        try:
            await _wait_for_discovery(bridge, min(timeout_s, ANNOUNCE_S))
        except MeshfoldError as error:
            raise_pending(error)
    return event


def _default_level(session: Session) -> Level:
    return "broker" if session.me.context.temporary_state else "local"


def _waits_for_storage(bridge: Publisher, until: Level | None) -> bool:
    return until is not None or bridge.route.linger is None or bridge.state == "failed"


async def _wait_until_sent(bridge: Publisher, timeout_s: float) -> None:
    """Wait until the queue of a live route is empty. More events could evict those that wait in it."""
    await bridge.ready(timeout_s)
    try:
        async with asyncio.timeout(timeout_s):
            await poll_until(lambda: not bridge.counters["pending"])
    except TimeoutError:
        raise TransportTimeout(
            f"the events of {bridge.route.text} have not been sent after {timeout_s:g} s",
            fix='check the connection and the consumers, or declare the route with retention="7d"',
            subject=bridge.route.text,
            timeout_s=timeout_s,
        ) from None


async def _wait_for_discovery(bridge: Publisher, timeout_s: float) -> None:
    # If discovery takes longer, the events wait in the send queue, as they do during an outage.
    with contextlib.suppress(TransportTimeout):
        try:
            await bridge.ready(timeout_s)
        except WiringError:
            # Closing a bridge flushes that queue.
            if bridge.state != "closed" or bridge.counters["dropped"]:
                raise


def _require_level(route: Route[Any], until: Level, *, is_stored: bool) -> None:
    check_choice("until", until, LEVELS)
    if route.local:
        from meshfold_mesh.durable.options import require_reachable

        require_reachable(route, until)
    if not is_stored:
        raise WiringError(
            f"{route.text} is live, so its events are never {until}",
            fix='declare the route with retention="7d"',
            item="until",
        )
