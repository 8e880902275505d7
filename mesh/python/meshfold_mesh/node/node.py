"""`Node`: a member of a mesh in this process, for `with` and `async with`."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import weakref
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, overload

from meshfold_consensus import Fence, Token
from meshfold_core.concurrency.scope import error_text
from meshfold_core.durations import Duration, Instant, instant_ns, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.route import Route, check_route
from meshfold_mesh.base.forks import check_process, register_after_fork
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.live import Bridge
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.directory import Member
from meshfold_mesh.member.enrolment.find_enrolment import find_enrolment
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.node.calling import MakesCalls
from meshfold_mesh.node.cancel_scope import CancelScope, is_requested_end
from meshfold_mesh.node.connecting import RunsConnectors
from meshfold_mesh.node.declaring_work import DeclaresWork
from meshfold_mesh.node.handling import HandlesEvents
from meshfold_mesh.node.inspector import Inspector
from meshfold_mesh.node.loop_thread import LoopThread
from meshfold_mesh.node.reading_history import ReadsHistory
from meshfold_mesh.node.session import Session
from meshfold_mesh.protocol.call import Answers, AnswerT, Call, RequestT
from meshfold_mesh.protocol.event_search import Effect, FoundLineage
from meshfold_mesh.protocol.flow_totals import FlowAudit
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.protocol.report import Report
from meshfold_mesh.protocol.route_rows import SECTIONS
from meshfold_mesh.rpc.control_log import NodeLog
from meshfold_mesh.rpc.election import Election
from meshfold_mesh.rpc.write_client import WriteResponse
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_native import end_in_child

if TYPE_CHECKING:
    from meshfold_mesh.consumers.consumer import Consumer
    from meshfold_mesh.consumers.options import ConsumerOptions
    from meshfold_mesh.live.handler_spec import HandlerSpec
    from meshfold_mesh.node.administration import Administration
    from meshfold_mesh.node.network_host import NetworkHost
    from meshfold_mesh.node.pipes import Pipes
    from meshfold_mesh.node.replica import ReplicaProcess
    from meshfold_mesh.node.shared_handlers import NodeBeside

__all__ = ("Node",)

T = TypeVar("T")


def _text(path: str | Path | None) -> str | None:
    return None if path is None else str(path)


class Node(RunsConnectors, DeclaresWork, MakesCalls, HandlesEvents, ReadsHistory):
    """A member of a mesh: a local graph, and bridges that carry its routes.

    Create one with `Node.open`, then enter it. With `async with` it runs in the current event loop. With
    `with` it runs in its own event loop in a thread, and calls block. `run` and `lifespan` enter it, too. It
    can be entered once.

    Most programs need `publish`, `on`, `stream`, `pipe`, `serve` and `call`.
    Below them, `share` and `read` return bridges. Handlers, pipelines,
    bridges and consumers can be declared before the node is entered.
    Entering then starts them, and raises their errors.

    A node that has joined once, and is no voter, needs no broker and no voter to start. Entering it waits for
    them for at most four seconds. After that it records its durable routes, and connects in the background.

    If a part fails that the node cannot do without, the block is interrupted and raises that error, so
    that the program can be restarted. For example, it raises `StoreUnavailable` if the disk of a voter
    fails for good.

    If an exception leaves the block, `meshfold status` says that the node has failed, until it runs again.
    Ctrl-C, `sys.exit(0)` and the cancellation of the task are clean stops. So is every end of `operator`, and
    of a node that was made with `stays=False`.

    Ctrl-C while a plain `with` closes drops the connection instead of waiting for the broker.
    The node still releases its folder.
    """

    def __init__(
        self,
        name: str,
        context: Context,
        *,
        telemetry: TelemetrySettings | None = None,
        quiet: bool = False,
        stays: bool = True,
        needs_keys: bool = True,
        wait_s: float | None = None,
        health_listen: str | None = None,
        replicas: bool = False,
    ) -> None:
        super().__init__()
        self._name = name
        self._pid = os.getpid()
        self._wait_s = wait_s
        self._health_listen = health_listen
        self._leave_health: Callable[[], None] | None = None
        self._started = False
        self._quiet = quiet
        #: whether the node is missed if an error ends its block. That of a command is not
        self._stays = stays and name != OPERATOR
        self._needs_keys = needs_keys
        if telemetry is None:
            # The operator's nodes are commands: short, many, and not worth tracing.
            telemetry = (
                TelemetrySettings() if name == OPERATOR else TelemetrySettings.from_environ(os.environ)
            )
        self._telemetry = telemetry
        self._context = context
        self._session: Session | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._scope: CancelScope | None = None
        self._thread: LoopThread | None = None
        self._enrolment = find_enrolment(context, name)
        self._replica = self._claim_replica() if replicas else None
        keys = self._enrolment.keys if self._replica is None else self._replica.folder.keys
        self._graph = Graph(name=name, producer=keys.tag, incarnation=os.urandom(8))
        register_after_fork(self)

    def _claim_replica(self) -> ReplicaProcess:
        """Become a replica of the member. The enrolment of the replica follows when the node is entered."""
        from meshfold_mesh.node.replica import ReplicaProcess

        telemetry = self._telemetry
        self._telemetry = dataclasses.replace(telemetry, service=telemetry.service or self._name)
        run_node = partial(Node._run_beside, telemetry=self._telemetry, wait_s=self._wait_s)
        replica = ReplicaProcess(self._enrolment, self._context, run_node)
        weakref.finalize(self, replica.folder.claim.release)
        self._name = replica.name
        self._context = replica.context
        return replica

    @staticmethod
    @contextlib.asynccontextmanager
    async def _run_beside(name: str, context: Context, **options: Any) -> AsyncGenerator[NodeBeside]:
        """Run a further node in this event loop."""
        from meshfold_mesh.node.shared_handlers import NodeBeside

        async with Node(name, context, **options) as node:
            yield NodeBeside(node._running(), node._pipes_of(node._running()))

    def _run_once(self, session: Session, what: str, start: Callable[[Pipes], Consumer]) -> Consumer:
        assert self._replica is not None
        return self._replica.handlers.add_pipeline(session, what, start)

    def _run_handler(
        self, session: Session, r: Route[Any], spec: HandlerSpec, options: ConsumerOptions | None
    ) -> Bridge | Consumer:
        if self._replica is None:
            return session.run_handler(r, spec, options)
        return self._replica.handlers.add(session, r, spec, options)

    @classmethod
    def open(
        cls,
        name: str | None = None,
        *,
        replicas: bool = False,
        context: str | Path | None = None,
        config: str | Path | None = None,
        nats: str | None = None,
        creds: str | Path | None = None,
        state_dir: str | Path | None = None,
        otlp: str | None = None,
        wait: Duration | None = None,
    ) -> Node:
        """Find the mesh, and return a node of it. Entering the node connects it.

        Options that are not given come from `MESHFOLD_*` and `NATS_*` variables, and then from the
        file `config`. If these have a `health_listen`, health and metrics of all nodes of the process
        are served there.

        A node does not work after a fork: in the child every use of it and its graph raises `WiringError`.

        :param name: the node's name; None takes the name of the joined node, else `operator`
        :param replicas: whether several processes may run under this name from one folder, as the workers of
            a web server do. Each has its own keys and outbox, and the member's rights. One at a time runs the
            handlers. The first start of each needs the voters
        :param context: a context file or the name of a mesh;
            None takes `state_dir`, else `MESHFOLD_CONTEXT`, else the one mesh that runs on this machine
        :param config: a `meshfold.toml`; None takes `MESHFOLD_CONFIG`.
            One in the working directory is not read unless it is named
        :param nats: the server's URL, or several joined by commas, instead of the URL in the context
        :param creds: a creds file, for servers that do not know the JWTs of this mesh
        :param state_dir: folder of a joined node, or of a mesh that `meshfold init` created
        :param otlp: URL of an OTLP/HTTP receiver for traces, such as http://127.0.0.1:4318;
            None takes `OTEL_*` variables
        :param wait: the time that a voter, the operator, or a node that is new in the mesh waits for a
            server that cannot be reached. None: a voter waits until it can, the others raise
            `TransportClosed` at once
        :raises ConfigError: if no mesh is found, or a file, variable or option cannot be used
        """
        wait = None if wait is None else to_seconds(wait, "wait")
        telemetry = (
            None if otlp is None else TelemetrySettings.from_environ(os.environ).with_endpoint(otlp, "otlp")
        )
        options = {"name": name, "nats": nats, "creds": _text(creds), "dir": _text(state_dir)}
        mesh_context, chosen = find_mesh(context, None if config is None else Path(config), options)
        return cls(
            chosen.name or mesh_context.member or OPERATOR,
            mesh_context,
            telemetry=telemetry,
            wait_s=wait,
            health_listen=chosen.health_listen,
            replicas=replicas,
        )

    @property
    def graph(self) -> Graph:
        """The local graph. It works before and after the node is connected."""
        return self._graph

    @property
    def name(self) -> str:
        """The node's name.

        For a replica it is that of its member; commands show it with a suffix, as `shop~1a2b3c4d`.
        """
        return self._name if self._replica is None else self._replica.member

    @property
    def id(self) -> str:
        """Hex of the node's 8-byte tag. It is the same after a restart."""
        return self._graph.producer.hex()

    @property
    def incarnation(self) -> str:
        """Hex of the incarnation, which is new at each start."""
        return self._graph.incarnation.hex()

    @property
    def transport(self) -> Any:
        """The connection to the broker, for tools. Use `share` and `read` for routes."""
        return self._running().connection.transport

    @property
    def folder(self) -> Path:
        """The folder with this node's own files. Raises `WiringError` if the node is not connected."""
        return self._running().me.store.restart_state.folder

    @property
    def network_host(self) -> NetworkHost:
        """What `NodePlacement` needs of this node. Raises `WiringError` if the node is not connected."""
        return self._running().network_host()

    def report(self, *sections: str) -> Reply[Report]:
        """The state of this node, from which its health pages and metrics are made. It asks no other node.

        :param sections: the lists of `Report.rows` to fill:
            `routes`, `flow`, `queues`, `bridges` or `outboxes`
        :raises WiringError: if the node is not connected, or a section is unknown
        """
        for section in sections:
            check_choice("section", section, SECTIONS)
        return self._reply(self._running().reporter.own(sections))

    def members(self) -> list[Member]:
        """The members whose heartbeats this node receives, by name: voters and contacts.

        A voter receives those of all. `meshfold node ls` asks one for the whole list.
        """
        return self._running().trust.directory.members()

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
    ) -> Bridge:
        """Publish a route of this graph to the mesh from now on. A request route also accepts write requests.

        The events of a durable route are stored on this node's disk and at the broker, in order: see
        `Bridge.reached`. The route declares whether and how long they are stored. If it is live here, but
        stored in the mesh, `meshfold status` has a problem.

        :param express: never wait for more events.
            Otherwise events that follow a frame within 1 ms are sent together
        :param fence: for a request route: accept only writers with the token of the current leader
        :param flow: what happens when readers on other nodes that use `block` are slow. With `propagate` (the
            default) up to 65,536 events wait here. Then the overflow rule applies: `drop_oldest` (the
            default) drops and counts events, `block` makes `publish` wait, `reject` makes it raise. With
            `isolate` events are sent without waiting for readers. With `block`, publish with `apublish` or
            from another thread, because the node's event loop does the sending. On a durable route up to
            262,144 events wait for the outbox; then `reject` (the default) or `block` applies.
        :param outbox_bytes: for a route with `retention`: the space on this node's disk, 256 MiB by default
        :param token: for a route with `latest=True`: the token of this node's leadership;
            values with a lower one are then ignored
        :param grace: the time for which the route is sent without hearing a voter, if that is to be less than
            the mesh's grace period; at least 15. A reader that was revoked meanwhile can read for that long.
            Afterwards events wait here
        :raises ConfigError: if `grace` is too short or too long
        :raises GrantDenied: if this node holds no grant with OWN on the route
        :raises SchemaMismatch: if the schema is not compatible with one of the same version that the route
            was shared with. On a durable route the voters find that, so `ready` raises it
        :raises WiringError: if an option does not fit the route, the route takes no requests and has a fence,
            a bridge does not support the flow, or this node has shared 16,384 routes
        """
        grace = None if grace is None else to_seconds(grace, "grace")
        options = None
        if check_route(r).is_durable or outbox_bytes is not None or token is not None:
            from meshfold_mesh.store.options import ShareOptions

            options = ShareOptions.of(r, outbox_bytes, token)

        def start(session: Session) -> Bridge:
            if grace is not None:
                session.bridge_factory.rule.limit_grace(r, grace)
            if options is None:
                return session.share_live(r, express, fence, flow)
            session.presence.hints.sharing_durably(r)
            return session.store.routes.share(r, options, flow, express=express, fence=fence)

        return self._declare(f"the bridge of {r.text}", start)

    def store_payload(self, event: Event[Any], timeout: Duration = 30.0) -> Reply[None]:
        """Copy the file of an event to the broker, encrypted,
        so that readers can open it while this node is offline.

        On return the broker has the event and all chunks. They count towards the route's `retention_bytes`,
        and expire with its events. They are not in the outbox: if the broker loses them, readers need this
        node until you call this again.

        :param event: from `graph.payloads.publish_file` or `forward`, on a route that is shared durably,
            but not as `latest`
        :param timeout: the time without progress
        :raises WiringError: for any other event
        :raises TooLarge: if the file is larger than half of `retention_bytes`
        :raises PayloadGone, PayloadDamaged: if the file was removed or changed
        :raises StoreDamaged: if the broker has lost its stream meanwhile; call this again
        :raises MeshfoldError: as `Bridge.reached`
        """
        timeout = to_seconds(timeout, "timeout")
        return self._reply(self._running().store.routes.store_payload(event, timeout))

    def read(
        self,
        r: Route[Any],
        *,
        since: Literal["first", "last"] | int | datetime | None = None,
        latest: bool = False,
    ) -> Bridge:
        """Read a route of another node into this graph:
        whole events with PAYLOAD_OPEN, else their metadata only.

        A live route is read at most once, and a durable one from the store. No offset is saved, so each run
        begins at `since`. To continue after a restart, use `on` or `pipe`. If the producer disagrees on
        whether the route is durable, `meshfold status` has a problem.

        The store is read as fast as this graph gives credit, so attach observers first. The reader gets
        what was stored since this node has had its right. Earlier events need `reads_since`.

        :param since: for a route with `retention`: begin at the `first` (default) or `last` stored event, at
            the first one with at least this sequence number, or at what the broker stored from this time on
        :param latest: begin with the newest stored value of each key.
            It works on any durable route, and is implied if the route has `latest=True`
        :raises GrantDenied: if this node holds no grant with META_READ on the route
        :raises WiringError: if an option does not fit the route, this node reads the route with other
            options, or it reads 16,384 routes live
        """
        options = None
        if check_route(r).is_durable or latest or since is not None:
            from meshfold_mesh.store.options import ReadOptions, require_durable

            require_durable(r, "since= and latest= do not apply")
            options = ReadOptions("latest" if latest or r.latest else "at_least_once", since)
        return self._declare(f"the bridge of {r.text}", lambda session: session.read(r, options))

    def merge(self, r: Route[T], sites: Sequence[str | None], *, into: Route[T]) -> Bridge:
        """Read the `latest` route `r` of several sites, and publish one value for each key on `into`,
        in this graph.

        The rule of `Schema.merged` decides. Without one, the first of `sites` that has a value owns the key.
        Nodes that have the same events get the same values, in whichever order they arrived. If another value
        lost, the result is tainted COHERENCE_CONFLICT, and this node's audit log names the losing event.
        Nothing stored is changed. Changes that follow each other quickly are coalesced.

        :param sites: their names; None is this site
        :raises GrantDenied: if this node may not open the route of one of the sites
        :raises WiringError: if a name is invalid, there is no site or one twice,
            or `into` is `r` or has a merge already
        """

        def start(session: Session) -> Bridge:
            parts = session.site_parts()
            return session.store.routes.merge(into, lambda scope: parts.merge(scope, r, sites, into))

        return self._declare(f"the merge into {into.text}", start)

    async def run_links(self) -> None:
        """Run the links that the rules declare, until cancelled.

        This node's name must begin with `link-`. Enter it with `async with`.

        Of several such nodes one runs them, and the others stand by. Cancelling it or killing the process
        loses nothing. It waits for the relay, the other sites, the broker and the voters; `meshfold link ls`
        says what it waits for. It writes to the disk in the event loop, so give it a process of its own.
        `MESHFOLD_RELAY_*` name the login at the relay.

        :raises ConfigError: if the node has another name, or these variables are invalid
        """
        from meshfold_mesh.sites.server import run_links

        await run_links(self._running().site_parts(), self, None)

    def request(
        self,
        r: Route[T],
        value: T,
        *,
        timeout: Duration = 5.0,
        node: str | None = None,
        token: Token | None = None,
        key: str | None = None,
        time: Instant | None = None,
        correlation: str | None = None,
        parents: Iterable[Event[Any] | str] = (),
    ) -> Reply[WriteResponse[T]]:
        """Ask the node that shares the request route `r` to write `value`, and return the outcome.

        For a question, use `call`.

        The value is sealed to the owner, which checks the grant, its budget and the fence, and publishes the
        value on its request route, at most once. Requests of this node for one route are accepted in the
        order of the calls. The owner runs its device in a thread, or in its event loop while the device
        answers within half a millisecond.

        :param timeout: the time in all; the owner waits four fifths of it for the device.
            It does not take the request afterwards, also if the clocks differ
        :param node: the owner's name, if several nodes share the route
        :param token: the token of a leadership, if the route is shared with a fence
        :param key: partition key of the event, as `time`, `correlation` and `parents`
        :raises GrantDenied: if this node holds no grant with WRITE_REQUEST on the route
        :raises TransportTimeout: if nobody shares the route;
            or if no answer came, and it is unknown whether the value was written
        :raises EncodeError, SchemaMismatch: if the value does not fit the schema, here or at the owner
        :raises TooLarge: if the value is larger than 512 KiB
        :raises Fenced: if there was a newer leader
        :raises WouldBlock: if the owner has no credit for the event; nothing was written
        :raises FrameRejected: with reason `limit` beyond the grant's budget, `fence` for a token that this
            node did not win; or if the answer is not authentic
        :raises ConfigError: if several nodes share the route and `node` is not given
        :raises WiringError: if `r` is not a request route, has no fence for the token,
            or `time` exceeds 64 bits
        """
        timeout = to_seconds(timeout, "timeout")
        client = self._running().clients.writes
        return self._reply(
            client.request(
                r,
                value,
                timeout_s=timeout,
                node=node,
                token=token,
                key=key,
                time=None if time is None else instant_ns(time, "time"),
                correlation=correlation,
                parents=parents,
            )
        )

    @property
    def control_log(self) -> NodeLog:
        """The control log of the mesh: small, linearizable and durable.

        Use it for settings and coordination, not for data.
        """
        session = self._running
        return NodeLog(lambda: session().voter_client, lambda: session().voter.log_status(), self._reply)

    def election(self, name: str) -> Election:
        """An election of the mesh: any node may be a candidate, one leads at a time,
        and each leader gets a fencing token.

        :param name: `a-z 0-9 . _ / -`, at most 128 characters
        :raises WiringError: if the name is invalid
        """
        return Election(name, lambda: self._running().failover.electorate, SystemClock(), self._reply)

    @overload
    def query(
        self,
        call: Call[RequestT, AnswerT],
        request: RequestT,
        /,
        *,
        node: str | None = None,
        timeout: Duration | None = None,
    ) -> Reply[AnswerT]: ...
    @overload
    def query(
        self,
        call: str,
        /,
        *,
        node: str | None = None,
        timeout: Duration | None = None,
        **fields: str | int | None,
    ) -> Reply[Any]: ...
    def query(
        self,
        call: Any,
        request: Any = None,
        /,
        *,
        node: str | None = None,
        timeout: Duration | None = None,
        **fields: str | int | None,
    ) -> Reply[Any]:
        """Send a request to one node, and return its answer.

        The calls are declared in `meshfold_mesh.protocol`.

        A name may stand for call and request: `status`, which returns a `Report`, or a command of
        `Graph.query` with its fields.

        :param node: its name; without it the voters answer their calls, and this node answers the others
        :param timeout: the time for each node that is asked; default: that of the call
        :raises WiringError: for an unknown name or field
        :raises ConfigError: if there is no such node, or it does not know the call
        :raises TransportTimeout: if the node does not answer
        :raises NoQuorum: if no majority of the voters answers
        :raises MeshfoldError: the error that the node answered with
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        if isinstance(call, str):
            from meshfold_mesh.protocol.named_queries import named_query

            call, request = named_query(call, fields)
        return self._reply(self._query_one(call, request, node, timeout))

    def query_all(
        self, call: Call[RequestT, AnswerT], request: RequestT, /, *, timeout: Duration | None = None
    ) -> Reply[Answers[AnswerT]]:
        """Send a request to all living members and every voter.

        A node that fails or does not answer is listed as `silent`.

        :param timeout: the time for each node; default: that of the call
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        return self._reply(self.inspector.ask_all(call, request, timeout))

    @property
    def admin(self) -> Administration:
        """Changes the policy and the voters, for a node whose grants allow that.

        :raises WiringError: if the node is not connected
        """
        from meshfold_mesh.node.administration import Administration

        session = self._running()
        return Administration(
            session.me,
            session.trust,
            session.records.audit,
            session.scope,
            session.requester,
            session.voter_client,
            session.failover,
        )

    @property
    def inspector(self) -> Inspector:
        """Asks the other nodes for their reports and rows, for commands and the console.

        :raises WiringError: if the node is not connected
        """
        return self._running().inspector

    def why(self, event_id: str) -> Reply[Cause]:
        """The causes of an event on all nodes and linked sites, as a tree.

        If `known` is false, no node that answered remembers the event,
        and `silent` has the nodes that did not answer.

        :raises WiringError: if `event_id` is not an event id
        """
        return self._reply(self.inspector.why(event_id))

    def find_lineage(
        self,
        *,
        route: Route[Any] | str | None = None,
        trace: bytes | str | None = None,
        correlation: str | None = None,
        limit: int = 20,
    ) -> Reply[FoundLineage]:
        """The newest events that fit all that is given, each with its causes as `why` has them.

        All nodes search what they retain, on the routes that this node may read.
        `silent` has those that did not answer.

        :param trace: a trace id, as 16 bytes or 32 hex digits
        :param limit: 1 to 256
        :raises WiringError: if nothing is given, or a route, trace id or limit is not valid
        """
        from meshfold_core.kernel.lineage_search import EventFilter
        from meshfold_mesh.node.mesh_search import MeshSearch

        wanted = EventFilter.of(route, trace, correlation)
        return self._reply(MeshSearch(self.inspector).lineage(wanted, limit))

    def effects(self, event_id: str) -> Reply[Effect]:
        """What an event has caused on the nodes of this site,
        as a tree of at most 256 events that they still retain.

        :raises WiringError: if `event_id` is not an event id
        """
        from meshfold_mesh.node.mesh_search import MeshSearch

        return self._reply(MeshSearch(self.inspector).effects(event_id))

    def audit_flow(self, *, values: bool = False) -> Reply[FlowAudit]:
        """The accounting of every route at every other node that reads it:
        `offered = delivered + dropped + pending`.

        :param values: add the latest value of each route that this node may open, as a short text in `latest`
        """
        return self._reply(self.inspector.audit_flow(values=values))

    async def _query_one(
        self, call: Call[RequestT, AnswerT], request: RequestT, node: str | None, timeout_s: float | None
    ) -> AnswerT:
        if node is None and call.answered_by != "node":
            return await self._running().voter_client.ask(call, request, timeout_s)
        return await self.inspector.ask(node, call, request, timeout_s)

    def after_fork_in_child(self) -> None:
        """Disable the graph, because the child has no thread that runs it."""
        end_in_child(self._graph)

    def _connected(self) -> Session | None:
        check_process(self._pid)
        return self._session

    def _has_failed(self) -> bool:
        return self._started and self._scope is not None and self._scope.has_failed

    def _running(self) -> Session:
        check_process(self._pid)
        if self._session is None:
            raise WiringError(
                f"node {self._name} is not connected",
                fix="enter it: `with Node.open(...) as node:`",
                item="node",
            )
        return self._session

    def _reply(self, work: Any) -> Reply[Any]:
        check_process(self._pid, work)
        if self._loop is None or self._loop.is_closed():
            work.close()
            self._running()
        assert self._loop is not None
        return Reply(work, self._loop)

    async def __aenter__(self) -> Self:
        check_process(self._pid)
        if self._declarations is None:
            # Its keys and numbers belong to one run.
            raise WiringError(
                f"node {self._name} was entered before", fix="open a new one with `Node.open`", item="node"
            )
        self._loop = asyncio.get_running_loop()
        scope = self._scope = CancelScope()
        self._serve_health(self._loop)
        try:
            if self._replica is not None:
                self._enrolment = await self._replica.prepare()
            session = Session(
                self._name,
                self._context,
                self._enrolment,
                self._graph,
                self._telemetry,
                quiet=self._quiet,
                fail=scope.cancel,
            )
            self._session = session
            is_command = self._quiet or not self._stays
            await session.start(self._wait_s, needs_keys=self._needs_keys, is_command=is_command)
            if self._replica is not None:
                self._replica.start(session)
            self._start_declarations(session)
        except BaseException as error:
            await self._end(type(error))
            raise
        if self._thread is not None:
            scope.continue_in_main_thread()
        self._started = True
        return self

    def _serve_health(self, loop: asyncio.AbstractEventLoop) -> None:
        async def reports(sections: tuple[str, ...]) -> dict[str, Report | None]:
            return {self._name: None if self._session is None else await self._session.reporter.own(sections)}

        if self._health_listen is not None:
            # Imported here, because the HTTP server and the metrics take 2 MiB.
            from meshfold_mesh.telemetry.health_pages import HealthSource, share_health

            source = HealthSource(loop, reports, lambda: self._started)
            self._leave_health = share_health(self._health_listen, source)

    async def _end(self, kind: type[BaseException] | None) -> None:
        assert self._scope is not None
        self._scope.leave()
        session = self._session
        self._session = None
        try:
            if session is not None:
                await session.close()
        finally:
            if self._replica is not None and self._declarations is None:
                self._replica.folder.claim.release()
            leave = self._leave_health
            self._leave_health = None
            if leave is not None:
                # In a thread, because it waits for requests that this loop answers.
                await asyncio.to_thread(leave)
            self._scope.exit(kind)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if os.getpid() == self._pid:
            await self._leave(kind, self._failure_of(error))

    def _failure_of(self, error: BaseException | None) -> str:
        """What the voters are told about the exception that ends the block. Call it where the block runs."""
        if error is None or not self._stays or is_requested_end(error):
            return ""
        return f"its app: {error_text(error)}"

    async def _leave(self, kind: type[BaseException] | None, failure: str) -> None:
        if self._session is not None:
            heartbeats = self._session.presence.heartbeats
            heartbeats.failure = heartbeats.failure or failure
            await self._end(kind)

    def __enter__(self) -> Self:
        check_process(self._pid)
        self._thread = LoopThread(f"meshfold-{self._name}")
        self._thread.begin(self.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if os.getpid() == self._pid and self._session is not None:
            assert self._thread is not None
            hurry = self._session.connection.transport.abandon
            self._thread.end(self._leave(kind, self._failure_of(error)), hurry)
