"""Discovers other nodes by querying the voters: who owns and uses this node's routes, and who is alive."""

import asyncio
import contextlib
from functools import partial
from typing import Final

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of, wait_for_event
from meshfold_core.errors import FrameRejected, MeshfoldError, TransportClosed, TransportTimeout
from meshfold_core.model.address import Address
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.directory import HEARTBEAT_S
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.presence.contacts import Contacts
from meshfold_mesh.presence.heartbeat_receiver import HeartbeatReceiver
from meshfold_mesh.presence.heartbeats import Heartbeats
from meshfold_mesh.presence.introductions import Introductions
from meshfold_mesh.presence.member_subscriber import Membership, MemberSubscriber
from meshfold_mesh.presence.saved_contacts import SavedContacts
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.consumers import CONSUMER_PRODUCER, FindProducer, ProducingTask
from meshfold_mesh.protocol.contacts import CONTACTS, HEARTBEAT, ContactPage, FindContacts, FollowOwner
from meshfold_mesh.protocol.discovery import ALIVE, FIND_MEMBER, FindMember, FoundMember, MemberChanges
from meshfold_mesh.protocol.paging import pages
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Identity

__all__ = ("Discovery",)

#: The initial and maximum seconds between contact queries while a used route has no owner.
SEEK_S: Final = HEARTBEAT_S
SEEK_S_MAX: Final = 5.0
#: Seconds between two queries otherwise: with live routes, and without.
REFRESH_S: Final = 30.0
IDLE_REFRESH_S: Final = 300.0


class Discovery:
    """Runs the discovery queries of one node."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        refusals: Refusals,
        scope: Scope,
        requester: Requester,
        voter_client: VoterClient,
        bridges: Bridges,
        contacts: Contacts,
        heartbeats: Heartbeats,
        receiver: HeartbeatReceiver,
    ) -> None:
        self._me = me
        self._trust = trust
        self._refusals = refusals
        self._scope = scope
        self._requester = requester
        self._voter_client = voter_client
        self._bridges = bridges
        self._contacts = contacts
        self._heartbeats = heartbeats
        self._receiver = receiver
        self._saved = SavedContacts(me, trust)
        self._introductions = Introductions(
            me=me,
            trust=trust,
            refusals=refusals,
            bridges=bridges,
            contacts=contacts,
            saved=self._saved,
            ask=self._ask_for_contacts,
        )
        self.member_list = MemberSubscriber(
            trust.known_voters, trust.directory, scope, partial(self._ask_any, ALIVE)
        )
        # A former voter no longer receives all heartbeats, and has to be introduced.
        trust.known_voters.on_change(self._introductions.ask_all_again)
        trust.known_voters.on_change(self.seek)
        self._waiting: list[asyncio.Future[None]] = []
        self._wake = asyncio.Event()
        self._started = False

    def start(self) -> None:
        """Look for contacts from now on. Idempotent."""
        if not self._started:
            self._started = True
            self._scope.defer(self._release_waiting)
            self._scope.spawn("finding contacts", self._run())

    def _release_waiting(self) -> None:
        for waiting in self._waiting:
            if not waiting.done():
                waiting.set_result(None)

    def seek(self) -> None:
        """Query the voters soon, because this node uses or owns an additional route.

        Call it in the node's event loop.
        """
        self._wake.set()

    def seek_owner(self, address: Address) -> None:
        """Look for the owner of a route, to send it a write request."""
        if self._bridges.add_written(address):
            self._me.reporting.check_soon()
            self.seek()

    async def announced(self, address: str) -> None:
        """Wait until the voters know that this node shares or uses a route, or have failed to respond."""
        if not self._started or self._scope.closing:
            return
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(done)
        self._introductions.ask_again(address)
        self.seek()
        await done

    async def _run(self) -> None:
        pause_s = SEEK_S
        while True:
            if await wait_for_event(self._wake, pause_s):
                pause_s = SEEK_S / 2
            self._wake.clear()
            waiting = self._waiting
            self._waiting = []
            if self._bridges.outgoing or self._bridges.reads():
                try:
                    await self._find_contacts()
                except FrameRejected as error:
                    self._refusals.reject(error.reason, "a voter's answer about contacts")
                except MeshfoldError:
                    # No voter responds. The known contacts keep exchanging heartbeats, and the query is
                    # retried.
                    pass
            for waiter in waiting:
                if not waiter.done():
                    waiter.set_result(None)
            if self._me.quiet and self._bridges.reads():
                pause_s = HEARTBEAT_S
            else:
                refresh_s = REFRESH_S if self._bridges.has_live_routes else IDLE_REFRESH_S
                pause_s = min(2 * pause_s, SEEK_S_MAX) if self._introductions.unsettled() else refresh_s

    async def _find_contacts(self) -> None:
        if not self._me.quiet:
            # The voters must know what this node uses and owns before it queries who else does.
            await self._heartbeats.beat()
        await self._introductions.run_round()
        introduced = self._contacts.audience.introduced
        if self._me.quiet:
            await all_of(self._follow(tag) for tag in introduced)
        elif introduced:
            await self._heartbeats.beat()

    async def _follow(self, owner: bytes) -> None:
        """Poll an owner for its heartbeat, because owners send none to a node that sends none itself."""
        identity = self._trust.directory.lookup(owner)
        assert identity is not None
        with contextlib.suppress(MeshfoldError):
            parts = [
                await self._requester.ask(identity, HEARTBEAT, FollowOwner(uses, self._me.graph.incarnation))
                for uses in pages(self._bridges.reads())
            ]
            if len({part.incarnation for part in parts}) == 1:
                heartbeat = structs.replace(
                    parts[0].heartbeat,
                    routes=[route for part in parts for route in part.heartbeat.routes],
                    grants=list(dict.fromkeys(raw for part in parts for raw in part.heartbeat.grants)),
                )
                self._receiver.apply(identity, parts[0].incarnation, heartbeat)

    async def _ask_for_contacts(self, query: FindContacts) -> ContactPage:
        return await self._ask_any(CONTACTS, query)

    async def _ask_any[RequestT, View: ContactPage | MemberChanges | FoundMember](
        self, call: Call[RequestT, View], request: RequestT, timeout_s: float | None = None
    ) -> View:
        """Return the response of the first voter whose clock is correct, or else of any voter.

        Any voter can respond, because each receives all heartbeats.
        """
        answer = None
        for left in reversed(range(len(self._trust.voters))):
            try:
                answer = await self._voter_client.ask_once(call, request, timeout_s)
            except TransportTimeout, TransportClosed:
                if answer is None and not left:
                    raise
                continue
            if not answer.wrong_clock:
                break
            self._voter_client.skip()
        assert answer is not None
        return answer

    async def find(self, *, name: str = "", id: str = "", include_offline: bool = False) -> Identity | None:
        """Return the member with a `name`, or the live member with an `id`; None if there is none.

        :param include_offline: let `id` also find a member that is not alive
        :raises TransportTimeout: if no voter responds
        :raises GrantDenied: if this node holds no grant
        """
        member = await self._ask_any(FIND_MEMBER, FindMember(name, id, include_offline))
        return self._trust.directory.admit(member.identity) if member.identity else None

    async def find_task(self, producer: bytes) -> ProducingTask:
        """Return the task with a producer id, and the node that has run it last.

        Raises the same errors as `VoterClient.ask`.
        """
        return await self._voter_client.ask(CONSUMER_PRODUCER, FindProducer(producer))

    async def everyone(self) -> Membership:
        """Return the members as the voters know them.

        If no voter responds, return those that this node or its folder knows.

        :raises GrantDenied: if this node holds no grant
        """
        try:
            return await self.member_list.everyone()
        except TransportTimeout, TransportClosed:
            return Membership([*self._trust.directory.present(), *self._saved.nearby()], [], complete=False)
