"""`NodeBridge`, the object behind `node.bridge`."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from meshfold_consensus import Fence, Token
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.graph import Graph
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.position import Position
from meshfold_core.model.route import Route, check_route
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.live.base import Publisher, Subscriber
from meshfold_mesh.node.lifecycle import NodeLifecycle
from meshfold_mesh.node.node_routes import NodeRoutes

if TYPE_CHECKING:
    from meshfold_mesh.node.tokens.principal import TokenPrincipal

__all__ = ("NodeBridge",)


class NodeBridge:
    """Connects the local graph of a node, or the clients of a server, to the mesh. Get it from `node.bridge`.

    The methods of `Node` share and read routes automatically. Use this class to run operators, actors or
    devices in the local graph, or to set the options of a publisher. You can call `share` and `read` before
    the node is entered.
    """

    def __init__(self, lifecycle: NodeLifecycle, routes: NodeRoutes) -> None:
        self._lifecycle = lifecycle
        self._routes = routes

    @property
    def graph(self) -> Graph:
        """The local graph. You can use it whether or not the node is connected."""
        return self._lifecycle.graph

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
    ) -> Publisher:
        """Forward all future events on a route of the local graph to the mesh, and return its `Publisher`.

        `Node.publish` shares a route by itself. Call this to set the options below, or if the graph produces
        the events. Sharing a request route also makes this node accept write requests for it. If the graph
        has its binding, the node also shares `WriteBinding.state`, and publishes the device's state there.

        The events of a durable route are stored in order, first on this node's disk and then at the broker.
        See `Publisher.reached`. The route declares whether its events are stored, and for how long. If this
        node declares the route as live but the mesh stores it, `meshfold status` reports a problem.

        On a route with `retention`, results that several writers share wait for this node's first event: for
        one minute after it has first shared the route, and while it is offline within its `offline_max`.

        :param express: send each event immediately. By default, events that follow a frame within 1 ms are
            batched
        :param fence: for a request route, accept writes only with the fencing token of the current leader
        :param flow: the backpressure policy towards slow remote consumers that use `block`. With `propagate`
            (the default), up to 65,536 events are buffered on this node. After that the overflow policy
            applies: `drop_oldest` (the default) drops and counts events, `block` makes `publish` wait, and
            `reject` makes it raise. With `isolate`, events are sent without waiting for consumers. With
            `block`, publish with `apublish` or from another thread, because the node's event loop does the
            sending. On a durable route, up to 262,144 events are buffered for the outbox, and then `reject`
            (the default) or `block` applies
        :param grace: how long to keep sending without contact with a voter, if that should be shorter than
            the grace period of the mesh. The minimum is 15 seconds. A consumer whose access is revoked in the
            meantime can keep reading for that long. Afterwards, events are buffered on this node
        :param outbox_bytes: for a route with `retention`, the size of its outbox on this node's disk.
            Defaults to 256 MiB
        :param token: for a route with `latest=True`, the fencing token of this node's leadership. Values with
            a lower token are then ignored, and `publish` raises `Fenced` once this node has seen a higher one
        :raises ConfigError: if `grace` is too short or too long
        :raises GrantDenied: if this node has no grant with OWN on the route
        :raises SchemaMismatch: if the route was shared before with an incompatible schema of the same
            version. For a durable route the voters detect this, so `ready` raises the error
        :raises WiringError: if an option does not apply to the route, a fence is passed for a route that
            accepts no requests, the flow policy is not supported across nodes, or this node already shares
            16,384 routes
        """
        return self._routes.share(
            r,
            express=express,
            fence=fence,
            flow=flow,
            grace=grace,
            outbox_bytes=outbox_bytes,
            token=token,
            declares_writer=True,
        )

    def read(
        self,
        r: Route[Any],
        *,
        since: Position | None = None,
        latest: bool = False,
    ) -> Subscriber:
        """Subscribe to a route of another node, and publish its events in the local graph.

        With the permission PAYLOAD_OPEN this node receives whole events, and otherwise only their metadata. A
        live route is delivered at most once, and a durable route is read from the broker's store. If this
        node and the producer disagree on whether the route is durable, `meshfold status` reports a problem.

        The subscriber commits no offset, so every run starts at `since`. To resume after a restart, use
        `Node.on` or `Node.pipe` instead.

        Stored events are delivered as fast as the graph grants credit, so attach your observers before you
        call this method. The node can read the events that were stored since it received its permission.
        Reading older events requires `reads_since` in the rules.

        :param since: for a route with `retention`, where to start: a position as for `Node.stream`.
            Defaults to `"first"`
        :param latest: deliver the values of `Node.latest`, and then the events that replace them. This works
            on any durable route. Without `since`, it is implied if the route has `latest=True`
        :raises GrantDenied: if this node has no grant with META_READ on the route
        :raises WiringError: if an option does not apply to the route, this node already reads the route with
            different options, or it already reads 16,384 live routes
        """
        return self._routes.read(r, since=since, latest=latest)

    def store_payload(self, event: Event[Any], timeout: Duration = 30.0) -> Reply[None]:
        """Upload the file of an event to the broker,
        so that consumers can open it while this node is offline.

        The file is encrypted. When the call completes, the broker has stored the event and all chunks of the
        file. The chunks count towards the route's `retention_bytes`, and expire with its events. They are not
        kept in the outbox, so if the broker loses them, consumers depend on this node until you call this
        method again.

        :param event: an event from `graph.payloads.publish_file` or `forward`, on a shared route with
            `retention`
        :param timeout: how long the upload may make no progress
        :raises WiringError: for any other event
        :raises TooLarge: if the file is larger than half of `retention_bytes`
        :raises PayloadGone, PayloadDamaged: if the file was deleted or modified
        :raises StoreDamaged: if the broker lost its stream during the upload. Call this method again
        :raises MeshfoldError: the same errors as `Publisher.reached`
        """
        timeout = to_seconds(timeout, "timeout")
        return self._lifecycle.reply(self._lifecycle.running().store.routes.store_payload(event, timeout))

    def append[T](
        self,
        r: Route[T],
        records: Iterable[tuple[T, Envelope]],
        *,
        producer: str | None = None,
        sequence: int | None = None,
        principal: TokenPrincipal | None = None,
        is_origin: bool = True,
        timeout: Duration = "30s",
    ) -> Reply[list[Event[T]]]:
        """Store a batch atomically on a route with `retention`, and return its events when the broker has it:
        `await node.bridge.append(orders, [(order, {"key": order.id})], producer=run_id, sequence=1)`.

        With `producer` and `sequence`, the call is idempotent, like Kafka's idempotent producer. You can
        retry the same batch on this node, also after a restart. The retry has the same event ids, and every
        reader drops it as a duplicate. The same `producer` on another node is another producer.

        It is meant for servers that forward the batches of their clients. Applications use
        `Node.publish_many`. It bypasses the local graph, so the events reach only readers of the store. They
        inherit from the input of a handler as in `Node.publish`. An empty batch only declares the route.

        If any event has a `time`, each device in the batch is an origin of its `producer`, or else of its
        `principal` or of this node, and windows wait for it. Otherwise it holds no result back.

        :param records: up to 4,096 pairs of a value and its options, which are those of `Graph.publish`
        :param producer: an id that this node uses for no other events on this route, such as a new UUID
        :param sequence: the number of the first event. A producer numbers its events consecutively from 1,
            and readers count skipped numbers as lost
        :param principal: the client for which a server appends, after it has checked its permission. The
            producer then belongs to that token, and a retry can go to any node that has the route from the
            same roles
        :param is_origin: with False, it holds no result back even if it has times, as for a manual entry
        :param timeout: how long to wait for the broker
        :raises EncodeError, TooLarge: if a value does not match the schema, or the batch is too large.
            Nothing is stored
        :raises Fenced: if the producer has used these sequence numbers for other events, or for events that
            have expired or that this node may not read. Nothing is stored
        :raises QueueFull: if the outbox is full. Nothing is stored
        :raises TransportTimeout, StoreUnavailable: if the broker does not respond, or is full. The batch may
            still be stored, so only with a `producer` are these `retryable`.
            The first batch of a `producer` in this process also needs a voter
        :raises WiringError: if the route has no `retention`, or an argument is invalid
        :raises MeshfoldError: the same errors as `share` and, for a retry, as `Node.history`
        """
        return self._routes.append(
            check_route(r), list(records), producer, sequence, principal, timeout, is_origin=is_origin
        )

    # Internal API for the command line and the console, which the reference omits

    def correct_for(
        self, principal: TokenPrincipal, producer: str | None, r: Route[Any], event: str, value: object
    ) -> Reply[Event[Any]]:
        """Call `Node.replace`, or `Node.withdraw` for the value `WITHDRAWN`, if a token may do that.

        :param producer: the one with which the token says that it has appended the reading
        """

        async def route_of() -> Route[Any]:
            return r

        return self._routes.correct(route_of, event, value, "30s", (principal, producer))
