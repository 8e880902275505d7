"""`Administration`: what an operator's commands need of a node, beyond `Node.query`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import NoQuorum
from meshfold_core.model.registry import Action
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.authorization import missing_grant
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.failover import Failover
from meshfold_mesh.protocol.call import NOTHING, AnswerT, Call, RequestT
from meshfold_mesh.protocol.policy import SignedChange
from meshfold_mesh.protocol.store import DURABLE_STORE, StoreSummary
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.protocol.voters import VoterListing
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.voter.voter_admin import VoterAdmin, list_voters, recorded_member
from meshfold_security import Authority, Identity, PolicyRecord

if TYPE_CHECKING:
    from meshfold_mesh.consumers.queues.host_client import HostClient
    from meshfold_mesh.consumers.task_client import TaskClient

__all__ = ("Administration",)


class Administration:
    """Changes the mesh through the voters, and verifies what they answer.

    Await its methods in the node's event loop.
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        audit: AuditLog,
        scope: Scope,
        requester: Requester,
        voter_client: VoterClient,
        failover: Failover,
    ) -> None:
        self._failover = failover
        self._me = me
        self._trust = trust
        self._audit = audit
        self._scope = scope
        self._requester = requester
        self._voter_client = voter_client

    @property
    def policy(self) -> PolicyRecord:
        """The newest policy record that this node has."""
        return self._trust.policy.record

    @property
    def context(self) -> Context:
        """Where the mesh is, and which of its folders this machine has."""
        return self._me.context

    def now_ms(self) -> int:
        """Return the time of this node, in ms since 1970."""
        return self._me.clock.now_ms()

    def note_unsigned_pack(self, pack: str) -> None:
        """Write to this node's audit log that it uses a pack without a signature. Any thread may call it."""
        self._scope.call_soon_threadsafe(
            lambda: self._audit.note(self._me.name, "pack_use", pack, True, "unsigned")
        )

    def require_any_grant(self) -> None:
        """Return if this node holds a grant. Without one, no node answers its queries.

        :raises GrantDenied: if it holds none
        """
        me = self._me
        if not me.grants:
            raise missing_grant(me.identity, Action.META_READ, "", f"query {me.context.mesh}")

    async def member(self, name: str) -> Identity | None:
        """Return the identity of a member as it was recorded when it joined; None if no member has the name.

        :raises FrameRejected: if a voter answers with an identity that is not signed by the authority,
            or has another name
        :raises MeshfoldError: as `Node.query`
        """
        return await recorded_member(self._trust.directory, self._voter_client, name)

    async def change_policy(
        self,
        call: Call[RequestT, SignedChange[AnswerT]],
        request: RequestT,
        done: Callable[[AnswerT, PolicyRecord], bool],
    ) -> AnswerT:
        """Request a change of the policy.

        Verify it in the policy record, which a majority of the voters signs.

        :param done: returns whether the record contains the change, given the answer and the record
        :raises FrameRejected: if the answer has no policy record signed by a majority
        :raises NoQuorum: if the signed record does not contain the change
        :raises MeshfoldError: as `Node.query`
        """
        answer = await self._voter_client.ask(call, request)
        record = PolicyRecord.parse(answer.policy)
        record.verify(self._me.context.cluster, {voter.tag: voter for voter in self._trust.voters})
        if not done(answer.change, record):
            raise NoQuorum(
                f"a voter answered `{call.name}`, but the policy that the voters signed does not"
                " contain the change",
                fix="try again; if it stays so, one of the voters is not to be trusted",
                group=GROUP,
            )
        return answer.change

    async def store(self) -> StoreSummary:
        """Return what one voter knows of the broker's store. This does not wait for an election.

        :raises MeshfoldError: as `Node.query`
        """
        return await self._voter_client.ask_once(DURABLE_STORE, NOTHING)

    def queue(self, name: str) -> HostClient:
        """Return what shows a queue, and cancels and purges its jobs, without declaring it."""
        return self._failover.queues.host_of(name)

    def task(self, consumer: str, task: str) -> TaskClient:
        """Return what sends the calls of `meshfold_mesh.protocol.consumers` to the node that runs a task
        with failover.
        """
        return self._failover.task_client(TaskName(consumer, task))

    async def list_voters(self) -> VoterListing:
        """Ask every voter and learner for its state. This needs no majority."""
        return await list_voters(self._trust.known_voters, self._trust.policy, self._requester)

    def voters(
        self, root: Authority, *, wait_s: float = 60.0, progress: Callable[[str], object] = lambda text: None
    ) -> VoterAdmin:
        """Return what adds, removes and replaces voters with the root key.

        This node must run beside an authority.

        :param wait_s: seconds that one change may take
        :param progress: called with a sentence whenever a change waits for something else
        """
        return VoterAdmin(
            self._me.context,
            self._me.clock,
            self._trust.known_voters,
            self._trust.directory,
            self._requester,
            self._voter_client,
            root,
            wait_s=wait_s,
            progress=progress,
        )
