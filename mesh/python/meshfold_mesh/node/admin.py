"""`NodeAdmin`, the object behind `node.admin`, on which the `meshfold` commands are built."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, overload

from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import NoQuorum
from meshfold_core.model.registry import Action
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.member.authorization import missing_grant
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.context import Context
from meshfold_mesh.node.lifecycle import NodeLifecycle
from meshfold_mesh.node.revisions import Revisions
from meshfold_mesh.node.session import Session
from meshfold_mesh.protocol.call import NOTHING, Call, Responses
from meshfold_mesh.protocol.gateway_outline import GatewayOutline
from meshfold_mesh.protocol.policy import SignedChange
from meshfold_mesh.protocol.store import DURABLE_STORE
from meshfold_mesh.protocol.store_summary import StoreSummary
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.protocol.voters import VoterListing
from meshfold_mesh.voter.voter_admin import VoterAdmin, list_voters, recorded_member
from meshfold_security import Authority, Identity, PolicyRecord

if TYPE_CHECKING:
    from meshfold_mesh.consumers.queues.host_client import HostClient
    from meshfold_mesh.consumers.task_client import TaskClient
    from meshfold_mesh.node.eraser import Eraser
    from meshfold_mesh.sites.parts import LinkNode

__all__ = ("NodeAdmin",)


class NodeAdmin:
    """The administrative client of a node, similar to Kafka's `AdminClient`. Get it from `node.admin`.

    The grants of the node determine which operations are permitted. Every method raises `WiringError` if the
    node is not connected. `query` and `query_all` can be called from any thread, but the `async` methods must
    be awaited in the node's event loop.
    """

    def __init__(self, lifecycle: NodeLifecycle, node: LinkNode) -> None:
        self._lifecycle = lifecycle
        self._node = node

    @property
    def _session(self) -> Session:
        return self._lifecycle.running()

    @overload
    def query[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        /,
        *,
        node: str | None = None,
        timeout: Duration | None = None,
    ) -> Reply[ResponseT]: ...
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
        """Send a control request to one node, and return its response.

        Pass either the name of a query, or a call from `meshfold_mesh.protocol` together with its request.
        The name `status` returns a `Report`. The other names are the commands of `Graph.query`, and take
        their fields as keyword arguments: `await node.admin.query("topology", node="edge")`.

        :param node: the name of the target node. By default, a call that the voters serve goes to the voters,
            and any other call goes to this node
        :param timeout: the timeout for each node that is tried. Defaults to the timeout of the call
        :raises WiringError: if the name of the query or of a field is unknown
        :raises ConfigError: if the target node does not exist, or does not support the call
        :raises TransportTimeout: if the target node does not respond
        :raises NoQuorum: if a majority of the voters is unavailable
        :raises MeshfoldError: the error with which the target node responded
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        if isinstance(call, str):
            from meshfold_mesh.protocol.named_queries import named_query

            call, request = named_query(call, fields)
        return self._lifecycle.reply(self._query(call, request, node, timeout))

    async def _query[RequestT, ResponseT](
        self, call: Call[RequestT, ResponseT], request: RequestT, node: str | None, timeout_s: float | None
    ) -> ResponseT:
        if node is None and call.answered_by != "node":
            return await self._session.voter_client.ask(call, request, timeout_s)
        return await self._session.inspector.ask(node, call, request, timeout_s)

    def query_all[RequestT, ResponseT](
        self, call: Call[RequestT, ResponseT], request: RequestT, /, *, timeout: Duration | None = None
    ) -> Reply[Responses[ResponseT]]:
        """Send a control request to all live members and all voters, and collect their responses.

        Nodes that return an error or do not respond are listed in `silent` of the result.

        :param timeout: the timeout for each node. Defaults to the timeout of the call
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        return self._lifecycle.reply(self._session.inspector.ask_all(call, request, timeout))

    async def run_links(self) -> None:
        """Run the links to other sites that the rules declare, until this coroutine is cancelled.

        The name of the node must start with `link-`, and the node must be entered with `async with`. Run it
        in a dedicated process, because links write to disk from the event loop. The `MESHFOLD_RELAY_*`
        environment variables provide the credentials for the relay.

        If several nodes call this method, one runs the links and the others are standbys. No data is lost if
        the coroutine is cancelled or the process is killed. The links wait while the relay, another site, the
        broker or the voters are unavailable, and `meshfold link ls` shows what they are waiting for.

        :raises ConfigError: if the node's name does not start with `link-`, or the variables are invalid
        """
        from meshfold_mesh.sites.server import run_links

        await run_links(self._session.site_parts(), self._node, None)

    @property
    def context(self) -> Context:
        """The context of the node: the address of the mesh, and its directories on this machine."""
        return self._session.me.context

    @property
    def folder(self) -> Path:
        """The directory in which this node stores its own files."""
        return self._session.me.store.restart_state.folder

    # Internal API for the command line and the console, which the reference omits

    @property
    def policy(self) -> PolicyRecord:
        """The newest policy record that this node has received."""
        return self._session.trust.policy.record

    @property
    def revisions(self) -> Revisions:
        """Signs, receives and checks the gateway files that the rules assign."""
        return self._session.revisions

    def now_ms(self) -> int:
        """Return the current time of this node, in milliseconds since the Unix epoch."""
        return self._session.me.clock.now_ms()

    def next_tick(self, seconds: float) -> float:
        """Return a time of the event loop in about so many seconds, at which the node wakes up anyway."""
        return self._lifecycle.running().scope.tick.after(seconds)

    def show_gateway(self, outline: Callable[[], GatewayOutline]) -> None:
        """Answer `gateway_outline` from now on. The function is called in the node's event loop."""
        self._session.queries.gateway = outline

    def record_unsigned_pack(self, pack: str) -> None:
        """Record in the audit log that this node uses an unsigned pack. This method is thread-safe."""
        session = self._session
        session.scope.call_soon_threadsafe(
            lambda: session.diagnostics.audit.record(session.me.name, "pack_use", pack, True, "unsigned")
        )

    def require_any_grant(self) -> None:
        """Check that this node has at least one grant, because other nodes ignore its queries otherwise.

        :raises GrantDenied: if the node has no grant
        """
        me = self._session.me
        if not me.grants:
            raise missing_grant(me.identity, Action.META_READ, "", f"query {me.context.mesh}")

    async def member(self, name: str) -> Identity | None:
        """Return the identity that was recorded when a member joined, or None if there is no such member.

        :raises FrameRejected: if a voter returns an identity that the authority has not signed, or that has a
            different name
        :raises MeshfoldError: the same errors as `query`
        """
        return await recorded_member(self._session.trust.directory, self._session.voter_client, name)

    async def change_policy[RequestT, ResponseT](
        self,
        call: Call[RequestT, SignedChange[ResponseT]],
        request: RequestT,
        done: Callable[[ResponseT, PolicyRecord], bool],
    ) -> ResponseT:
        """Request a policy change, and verify it against the policy record that the voters have signed.

        The verification prevents a single compromised voter from pretending that the change was made.

        :param done: receives the response and the record, and returns whether the record contains the change
        :raises FrameRejected: if the response has no policy record that a majority of the voters has signed
        :raises NoQuorum: if the signed record does not contain the change
        :raises MeshfoldError: the same errors as `query`
        """
        session = self._session
        answer = await session.voter_client.ask(call, request)
        record = PolicyRecord.parse(answer.policy)
        record.verify(session.me.context.cluster, {voter.tag: voter for voter in session.trust.voters})
        if not done(answer.change, record):
            raise NoQuorum(
                f"a voter confirmed `{call.name}`, but the policy that the voters signed does not"
                " contain the change",
                fix="try again; if the error persists, one of the voters may be compromised",
                group=GROUP,
            )
        return answer.change

    async def store(self) -> StoreSummary:
        """Return one voter's summary of the broker's store, without waiting for a leader election.

        :raises MeshfoldError: the same errors as `query`
        """
        return await self._session.voter_client.ask_once(DURABLE_STORE, NOTHING)

    def queue(self, name: str) -> HostClient:
        """Return a client that inspects, cancels and purges the jobs of a queue without declaring it."""
        return self._session.consumer_runtime.queues.host_of(name)

    def task(self, consumer: str, task: str) -> TaskClient:
        """Return a client for a task with failover, which sends requests to the node that runs the task."""
        return self._session.consumer_runtime.task_client(TaskName(consumer, task))

    @property
    def eraser(self) -> Eraser:
        """The client with which `meshfold route erase` finds and erases readings."""
        return self._session.readings.eraser

    async def list_voters(self) -> VoterListing:
        """Query every voter and learner for its state. This works without a quorum."""
        session = self._session
        return await list_voters(session.trust.known_voters, session.trust.policy, session.requester)

    def voters(
        self, root: Authority, *, wait_s: float = 60.0, progress: Callable[[str], object] = lambda text: None
    ) -> VoterAdmin:
        """Return a client that adds, removes and replaces voters with the root key.

        This node must run on a machine that has the directory of the authority.

        :param wait_s: the timeout for each change, in seconds
        :param progress: a callback that receives a message whenever a change starts waiting for something
        """
        session = self._session
        return VoterAdmin(
            context=session.me.context,
            clock=session.me.clock,
            known_voters=session.trust.known_voters,
            directory=session.trust.directory,
            requester=session.requester,
            voter_client=session.voter_client,
            root=root,
            wait_s=wait_s,
            progress=progress,
        )
