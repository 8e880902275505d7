"""`NodePlacement`: runs one node's part of an actor network, and connects it to the other nodes."""

import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.durations import Duration
from meshfold_core.errors import WiringError
from meshfold_core.kernel.consumer_hooks import ConsumerHooks, RemotePort
from meshfold_core.kernel.kernel import hooks_of
from meshfold_core.model.crossing import FRAMES, Crossing
from meshfold_core.model.policy import CREDIT_CLASSES, FlowPolicy
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.live import Bridge
from meshfold_mesh.node.node import Node
from meshfold_mesh.node.processing.pipeline_runner import withhold_retained
from meshfold_mesh.node.session import Session
from meshfold_mesh.protocol.store import SIZE_BYTES

if TYPE_CHECKING:
    from meshfold_core.graph import Graph

__all__ = ("NodePlacement",)

#: Seconds that a start waits for the broker to accept the events of a live output.
READY_S: Final = 60.0
#: The default of `capacity`.
WINDOW_EVENTS: Final = 4096


class NodePlacement:
    """Places an actor network on a node: `Network(graph, name, placement=NodePlacement(node))`.

    Create one placement for each network. The node runs the actors whose `on` is its name, and those without
    `on`. The rest depends on the graph that contains the network:

    - **In the function of `Node.pipeline`**, the network is part of that consumer. Its connections between
      nodes are durable routes, which deliver each event exactly once. Lossy connections are live.
    - **In `node.bridge.graph`**, all connections are live, nothing is saved, and you can edit the network
      while it runs. Starting, editing and stopping block until the node has responded, so use
      `asyncio.to_thread` in the node's event loop.

    If the node has no grants to publish and read these routes, `Node.pipeline` or `Network.start` raises
    `GrantDenied`.

    :param capacity: in a consumer, an output applies backpressure while a reader lags by this many events, or
        by 64 frames of a byte stream. Connections with `durable=True` do not wait for their reader. Defaults
        to 4,096
    :param retention: in a consumer, the retention of the output routes. It and `retention_bytes` have the
        same meaning as for `route`. Defaults to seven days, and then also to 256 MiB for a connection
        without `durable=True`
    :raises WiringError: if `capacity` is less than 1
    """

    def __init__(
        self,
        node: Node,
        *,
        capacity: int | None = None,
        retention: Duration | None = None,
        retention_bytes: int | None = None,
    ) -> None:
        if capacity is not None and (type(capacity) is not int or capacity < 1):
            raise WiringError(
                f"a placement cannot have the capacity {capacity!r}",
                fix="use an integer of at least 1",
                item="capacity",
            )
        self._node = node
        self._capacity = capacity
        self._retention = retention
        self._retention_bytes = retention_bytes
        #: The hooks of the consumer that contains the network, if any.
        self._hooks: ConsumerHooks | None = None
        #: The open bridges, by route, direction (True for outgoing) and whether they may lose events.
        self._bridges: dict[tuple[Route[Any], bool, bool], Bridge] = {}
        self._wanted: list[tuple[Route[Any], bool, bool]] = []

    @property
    def bridges(self) -> list[Bridge]:
        """The open bridges of a network in `node.bridge.graph`, with their counters."""
        return list(self._bridges.values())

    def runs_here(self, on: str | None) -> bool:
        """Return whether an actor runs on this node."""
        return on in (None, self._node.name)

    def check(self, graph: Graph, network: str, crossings: Sequence[Crossing], stored: bool) -> None:
        """See `Placement.check`."""
        self._hooks = hooks_of(graph)
        if self._hooks is None:
            self._check_live(graph, network, crossings, stored)
            return
        waiting = {(crossing.route, crossing.reader) for crossing in crossings if not crossing.durable}
        for crossing in crossings:
            if crossing.durable and crossing.reader and (crossing.route, crossing.reader) in waiting:
                raise WiringError(
                    f"{crossing.reader} reads {crossing.route.text} once for all its connections",
                    fix="make all of them durable, or none",
                    item="durable",
                )

    def _check_live(self, graph: Graph, network: str, crossings: Sequence[Crossing], stored: bool) -> None:
        session = self._session()
        self._require_outside()
        fix = "create the network in the function of `node.pipeline`"
        if graph is not self._node.bridge.graph:
            raise WiringError(
                f"the network is not in a graph of {self._node.name}",
                fix=f"pass node.bridge.graph, or {fix}",
                item="graph",
            )
        if (self._capacity, self._retention, self._retention_bytes) != (None, None, None):
            raise WiringError(
                f"{network} is live, so capacity=, retention= and retention_bytes= do not apply",
                fix=fix,
                item="placement",
            )
        for crossing in crossings:
            for action in (Action.OWN,) if crossing.leaves else (Action.META_READ, Action.PAYLOAD_OPEN):
                session.trust.require(action, crossing.route)
            if crossing.durable and not (stored or crossing.leaves):
                raise WiringError(
                    f"a connection from {crossing.route.text} is durable",
                    fix=f"{fix}, or give it a store=",
                    item="store",
                )

    def prepare(self, crossings: Sequence[Crossing]) -> None:
        """See `Placement.prepare`."""
        if self._hooks is not None:
            self._hooks.remote_ports += map(self._remote_port, crossings)
            return
        self._wanted = list(
            dict.fromkeys((crossing.route, crossing.leaves, crossing.lossy) for crossing in crossings)
        )
        routes = {r for r, _, _ in self._wanted}
        self._close(lambda r, leaves: not leaves or r in routes)
        new = [key for key in self._wanted if key[1] and key not in self._bridges]
        for key in new:
            self._bridges[key] = self._share(key[0], lossy=key[2])
            withhold_retained(self._bridges[key])
        for key in new:
            self._bridges[key].ready(READY_S).result()

    def _remote_port(self, crossing: Crossing) -> RemotePort:
        r = crossing.route
        if crossing.lossy:
            return RemotePort(r, crossing.leaves)
        # What only buffers a connection must not fill the node's quota.
        is_buffer = self._retention is None and not crossing.durable
        stored = r.with_options(
            retention="7d" if self._retention is None else self._retention,
            retention_bytes=self._retention_bytes or (SIZE_BYTES if is_buffer else None),
        )
        if not crossing.leaves or crossing.durable or crossing.reader is None:
            return RemotePort(stored, crossing.leaves)
        capacity = self._capacity or WINDOW_EVENTS
        if r.schema.id == FRAMES.id:
            capacity = min(capacity, CREDIT_CLASSES["bulk_payload"].envelopes)
        return RemotePort(stored, True, (crossing.reader, capacity))

    def open(self) -> None:
        """See `Placement.open`."""
        if self._hooks is not None:
            return
        self._close(lambda r, leaves: True)
        for key in self._wanted:
            if key not in self._bridges:
                self._bridges[key] = self._node.bridge.read(key[0])

    def _share(self, r: Route[Any], lossy: bool) -> Bridge:
        if lossy:
            return self._node.bridge.share(r, flow=FlowPolicy(backpressure="isolate", overflow="drop_oldest"))
        # Frames are large, so only a few may wait for the network.
        flow = FlowPolicy("propagate", "bulk_payload" if r.schema.id == FRAMES.id else None, overflow="block")
        return self._node.bridge.share(r, flow=flow)

    def _close(self, now: Callable[[Route[Any], bool], bool]) -> None:
        """Close the selected bridges that are no longer needed.

        A node that has stopped has already closed them.
        """
        if self._connected():
            self._require_outside()
        gone = [
            self._bridges.pop(key) for key in list(self._bridges) if key not in self._wanted and now(*key[:2])
        ]
        for reply in [bridge.close() for bridge in gone if self._connected()]:
            reply.result()

    def _connected(self) -> bool:
        with contextlib.suppress(WiringError):
            return not self._session().scope.loop.is_closed()
        return False

    def _require_outside(self) -> None:
        if self._connected():
            fix = "use `await asyncio.to_thread(net.start)`, and the same for edits and close"
            reject_in_loop("the network", fix, self._session().scope.loop)

    def _session(self) -> Session:
        return self._node._running()  # pyright: ignore[reportPrivateUsage] - the session is not public API
