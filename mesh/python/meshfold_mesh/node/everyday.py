"""The methods of `Node` that most programs need.

Each shares or reads its routes by itself, as they are declared.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
from abc import abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, Unpack

from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import TransportTimeout, WiringError, WouldBlock
from meshfold_core.graph import Graph
from meshfold_core.kernel.stream import EventStream
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route, check_route
from meshfold_core.operators.pipeline import Pipeline
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.live.base import LEVELS, Bridge, Level
from meshfold_mesh.node.declaring import Declares
from meshfold_mesh.node.pipeline_ends import NodeEnds
from meshfold_mesh.node.pipes import Pipes, is_private
from meshfold_mesh.node.running import run_node
from meshfold_mesh.node.silence import NodePipeline
from meshfold_mesh.telemetry.app_spans import active_traceparent

if TYPE_CHECKING:
    from meshfold_mesh.node.replica import ReplicaProcess
    from meshfold_mesh.node.session import Session

__all__ = ("Everyday",)

T = TypeVar("T")

#: Seconds that the first events of a live route wait until its readers know of this node.
ANNOUNCE_S: Final = 2.0


class Everyday(Declares, contextlib.AbstractAsyncContextManager[Any]):
    """A base of `Node`."""

    #: None unless the node is one of several replicas
    _replica: ReplicaProcess | None

    def __init__(self) -> None:
        super().__init__()
        #: held while a bridge is looked up or made, because any thread may be the first to use a route
        self._bridging = threading.Lock()
        #: have the streams of durable routes, and nothing else
        self._tail_graphs: dict[str, Graph] = {}
        self._pipes: Pipes | None = None

    @abstractmethod
    def _connected(self) -> Session | None:
        """Return the running parts, or None if the node is not connected."""

    @abstractmethod
    def _has_failed(self) -> bool:
        """Return whether a part has failed after the start, and has ended the node."""

    @abstractmethod
    def _run_once(self, session: Session, what: str, start: Callable[[Pipes], Consumer]) -> Consumer:
        """Start a pipeline with the pipes of the member. Of several replicas, one at a time does."""

    @property
    @abstractmethod
    def graph(self) -> Graph:
        """The local graph."""

    @abstractmethod
    def share(self, r: Route[Any]) -> Bridge:
        """See `Node.share`."""

    @abstractmethod
    def read(self, r: Route[Any]) -> Bridge:
        """See `Node.read`."""

    def _shared(self, r: Route[Any]) -> Bridge:
        with self._bridging:
            return self._running().shared(r) or self.share(r)

    def publish(
        self,
        r: Route[T],
        value: T,
        *,
        until: Level | None = None,
        timeout: Duration = "30s",
        **envelope: Unpack[Envelope],
    ) -> Reply[Event[T]]:
        """Publish a value to the mesh, and return its event:
        `await node.publish(orders, order, key=order.id)`.

        The first call shares the route. On a durable route it returns when the event is on this node's
        disk. From there it is sent as soon as possible, also by the next run. If the node's folder is
        temporary, it returns when the broker has the event. On a live route, and on one with a `linger`, it
        returns when the event is in memory. Events keep the order of the calls, unless a call has to wait
        for room. Calls that wait together share one write. The event continues the active OpenTelemetry
        span, unless it has `parents`.

        :param until: wait for more on a durable route:
            `local`, `broker`, `processed` or `replicated`, as for `Bridge.reached`. This ends a `linger`
        :param timeout: how long to wait for that.
            After a timeout the event is still on its way, so do not publish it again
        :param envelope: `key`, `time` and the other options of `Graph.publish`
        :raises EncodeError: if the value does not fit the schema; nothing was published
        :raises WiringError: if the node is not connected, or `until` is given for a live route;
            nothing was published
        :raises MeshfoldError: as `share` and `Bridge.reached`
        """
        session = self._running()
        check_route(r)
        timeout_s = to_seconds(timeout, "timeout")
        bridge = self._shared(r)
        stored = session.store.shared(r.address)
        is_stored = stored is not None
        if until is not None:
            check_choice("until", until, LEVELS)
            if not is_stored:
                raise WiringError(
                    f"{r.text} is live, so its events are never {until}",
                    fix='declare the route with retention="7d"',
                    item="until",
                )
        if not envelope.get("parents") and not envelope.get("traceparent"):
            envelope["traceparent"] = active_traceparent()
        publisher = session.me.graph if stored is None else stored.attribution.publisher()
        try:
            event = publisher.try_publish(r, value, **envelope)
        except WouldBlock:
            event = None

        async def finish() -> Event[T]:
            published = event or await publisher.apublish(r, value, **envelope)
            if is_stored and (until or bridge.route.linger is None or bridge.state == "failed"):
                default: Level = "broker" if session.me.context.temporary_state else "local"
                await bridge.reached(until or default, timeout_s)
            elif not is_stored and bridge.state != "ready":
                await _announced(bridge, min(timeout_s, ANNOUNCE_S))
            return published

        return self._reply(finish())

    def stream(self, r: Route[T], *, capacity: int = 1024) -> EventStream[T]:
        """Return the events of a route from now on, for `async for`. Each visitor of a web page can have one.

        It reads the route by itself, from the store if that is durable. It holds up nobody: if its queue is
        full, the oldest event is dropped and counted. It detaches when nothing refers to it. On a `latest`
        route it begins with the present values.

        :param capacity: how many events the queue holds
        :raises GrantDenied: if this node may not read the route
        :raises WiringError: if the capacity is below 1
        """
        since_ns = SystemClock.wall_ns()
        has_history = check_route(r).has_history
        graph = self._tail_graph(r) if has_history else self.graph
        stream = graph.stream(r, replay_latest=r.latest, capacity=capacity, overflow="drop_oldest")
        if not r.is_durable:
            stream.leave_out(partial(self._is_retained, since_ns))
        try:
            read = partial(self._tail, r, since_ns) if has_history else partial(self._read_once, r)
            self._declare(f"the stream of {r.text}", read)
        except BaseException:
            stream.close()
            raise
        return stream

    def _tail_graph(self, r: Route[Any]) -> Graph:
        """Return the graph for the streams of a durable route.

        One with placeholders has its own, or events would come twice.
        """
        name = r.address if r.placeholders else ""
        with self._bridging:
            if name not in self._tail_graphs:
                self._tail_graphs[name] = Graph()
            return self._tail_graphs[name]

    def _tail(self, r: Route[Any], since_ns: int, session: Session) -> None:
        session.trust.require(Action.META_READ, r)
        since = _instant(since_ns)
        session.scope.call_soon_threadsafe(lambda: session.tail(r, self._tail_graph(r), since))

    def _read_once(self, r: Route[Any], session: Session) -> None:
        with self._bridging:
            if not is_private(r) and not session.bridges.is_read(r.address):
                self.read(r)

    def _is_retained(self, since_ns: int, event: Event[Any]) -> bool:
        """Whether an event is an older value that the bridge has fetched when it began.

        No other is judged by a clock.
        """
        session = self._connected() if event.time < since_ns else None
        bridge = None if session is None else session.bridges.incoming.get(event.route.address)
        return bridge is not None and event.seq < bridge.inlet.attach_seq(event.producer, event.incarnation)

    def pipe(self, r: Route[T]) -> Pipeline[T, Consumer]:
        """Begin a pipeline as `Graph.pipe` does.

        Its end reads all its inputs from the mesh, and shares what goes `into` a route.

        With a durable input, `into` creates a consumer, as `Node.pipeline` does and with the same options.
        Its default name is that of its output. After a restart it continues with its state, and stores no
        result twice. `stream` reads from the first stored event, and saves nothing. With only live inputs,
        the pipeline runs in the node's graph, and saves nothing.

        Of several replicas, one at a time runs the pipelines that end with `into`.

        Its end raises `GrantDenied` if this node may not read an input or publish an output. It raises
        `WiringError` if the name is in use, if an option needs a durable input, and for `observe` with a
        durable input.
        """
        ends = NodeEnds(self.graph, self._declare_pipeline, self._declare_once, self._replica is not None)
        return NodePipeline(self.graph, check_route(r), ends=ends)

    def _declare_pipeline(self, what: str, start: Callable[[Pipes], T]) -> T:
        return self._declare(what, lambda session: start(self._pipes_of(session)))

    def _declare_once(
        self, what: str, start: Callable[[Pipes], Consumer], is_once: Callable[[Pipes], bool]
    ) -> Consumer:
        """Declare a pipeline that only one replica may run, if `is_once` says so."""

        def declare(session: Session) -> Consumer:
            pipes = self._pipes_of(session)
            is_shared = self._replica is not None and is_once(pipes)
            return self._run_once(session, what, start) if is_shared else start(pipes)

        return self._declare(what, declare, consumer=what.removeprefix("the consumer "))

    def _pipes_of(self, session: Session) -> Pipes:
        with self._bridging:
            self._pipes = self._pipes or Pipes(
                session.me,
                session.trust,
                session.scope,
                self._shared,
                lambda route: self._read_once(route, session),
                partial(session.check_durability, "reads"),
                session.store,
                session.failover,
            )
            return self._pipes

    def run(self, app: Callable[[Self, asyncio.Event], Awaitable[None]] | None = None) -> None:
        """Enter the node, and run it until SIGTERM, SIGHUP or Ctrl-C.
        Call it in the main thread, outside an event loop.

        At the end the node sends what is queued, and tells the mesh that it leaves.

        :param app: an `async def app(node, stop)`, as for `meshfold node run --app`. It is called when the
            node is connected. The signal sets the event `stop`, and the node ends when the app has returned
        :raises MeshfoldError: as entering the node does. An exception of the app is raised, too, after the
            node has stopped. The mesh then reports that the node has failed
        """
        asyncio.run(run_node(self, app))

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:
        """Run the node while a web application runs: `FastAPI(lifespan=node.lifespan)`.

        Raises as entering the node does.

        If the node fails later, the web server gets SIGTERM, so that it does not go on without the node.

        :param app: the application, which is not used
        """
        try:
            async with self:
                yield
        finally:
            if self._has_failed() and callable(signal.getsignal(signal.SIGTERM)):
                signal.raise_signal(signal.SIGTERM)


def _instant(ns: int) -> datetime:
    return datetime.fromtimestamp(ns / 1e9, UTC)


async def _announced(bridge: Bridge, timeout_s: float) -> None:
    """Wait until a new bridge sends. If it takes longer, its events wait in its queue, as in any outage."""
    with contextlib.suppress(TransportTimeout):
        await bridge.ready(timeout_s)
