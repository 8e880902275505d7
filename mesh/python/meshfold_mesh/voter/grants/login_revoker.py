"""Revokes logins at the broker, to disconnect a node whose grant was revoked or has expired.

Otherwise the node would stay connected until its login expires. The leading voter does this, and records the
revoked logins in the control log for the next leader. It sends the servers a new account JWT that lists login
keys, each with a time; logins issued until that time are rejected. A node with remaining grants first has
`LEAD_S` to fetch a login for them. All logins of a retired node are rejected. A restarted server has lost the
revocations, so it receives them again.
"""

import asyncio
import contextlib
import time
import zlib
from collections.abc import Iterable, Mapping
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import MeshfoldError, NotLeader, TransportTimeout
from meshfold_core.ports.transport import TransportEvent
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.enrolment.authority_folder import LOGIN_S_MAX
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.transport import NatsTransport
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.account_updates import update_accounts
from meshfold_mesh.voter.state.credential_renewal import grants_with
from meshfold_mesh.voter.state.member_registry import members_with
from meshfold_mesh.voter.state.parsing import in_turns
from meshfold_security import GrantStore, Identity, PolicyRecord
from meshfold_security.policy_record import GRACE_MS_MAX

__all__ = ("LoginRevoker",)

#: The seconds to wait before disconnecting a node, so that the policy with the revocation is published first.
POLICY_S: Final = 0.2
#: Seconds in which a node with grants left can fetch a new login.
LEAD_S: Final = 2.0
RETRY_S: Final = 1.0
TRIES_MAX: Final = 5
CLOSE_S: Final = 10.0
#: The log key of the revoked logins.
LOGINS_KEY: Final = "logins"
PROBLEM: Final = "logins not revoked at the broker"


class LoginRevoker:
    """Revokes logins at the servers of the mesh."""

    def __init__(
        self,
        me: ThisNode,
        directory: Directory,
        book: GrantStore,
        transport: NatsTransport,
        control: Control,
        clock_check: ClockCheck,
    ) -> None:
        self._me = me
        self._directory = directory
        self._book = book
        self._transport = transport
        self._control = control
        self._authority = authority = control.authority
        self._log = control.log
        #: the term in which this voter last took the revoked logins from the log
        self._term = 0
        #: the version of the revoked logins that it last took as a follower
        self._followed = 0
        self._clock_check = clock_check
        self._wake = asyncio.Event()
        #: whether the servers have the newest account
        self._pushed = not authority.revokes_logins
        #: the login keys that keep their old login for `LEAD_S`; None unless logins were revoked just now
        self._spared: frozenset[bytes] | None = None
        self._changing = asyncio.Lock()
        self._closing = asyncio.Event()
        #: how often a server accepted a newer account
        self.pushed = 0

    def start(self, scope: Scope) -> None:
        """Revoke logins from now on, whenever this voter leads."""
        self._wake.set()
        # No backoff is needed, because `check_lead` triggers the next attempt.
        scope.when("revoking logins", self._wake, self._revoke_if_leading, backoff=None, problem=PROBLEM)
        scope.defer(self._finish)

    def check_lead(self) -> None:
        """Take over if this voter has become the leader, or the last attempt failed. Call it periodically."""
        if self._control.leads and self._log.status().term != self._term:
            self._wake.set()

    def on_policy(self, record: PolicyRecord) -> None:
        """Apply the revocations of a newer policy soon."""
        if record.revoked != self._authority.revocations_seen:
            self._wake.set()

    def on_transport_event(self, event: TransportEvent) -> None:
        """Send the account again after a connect: the server may have been restarted."""
        if event.kind == "connected" and self._authority.revokes_logins:
            self._pushed = False
            self._wake.set()

    async def _revoke_if_leading(self) -> None:
        try:
            await self._revoke()
        except NotLeader:
            pass
        except MeshfoldError, OSError:
            self._term = 0
            raise

    async def _take_over(self) -> None:
        """Resume where the last leader stopped. It may have stopped while a login was spared."""
        term = self._log.status().term
        saved = self._log.state.values.get(LOGINS_KEY)
        if term != self._term and (saved is not None or self._authority.revokes_logins):
            raw = self._authority.dump_revoked() if saved is None else zlib.decompress(saved.value)
            await asyncio.to_thread(self._authority.load_revoked, raw)
            self._pushed = not self._authority.revokes_logins
        self._term = term

    async def follow_log(self) -> None:
        """As a follower, copy the revoked logins from the log to the accounts in this voter's folder.

        Otherwise its update of an outdated server would undo them, on all servers of a cluster.
        """
        saved = self._log.state.values.get(LOGINS_KEY)
        if saved is None or saved.version == self._followed or self._control.leads or self._changing.locked():
            return
        async with self._changing:
            await asyncio.to_thread(self._authority.load_revoked, zlib.decompress(saved.value))
            self._followed = saved.version

    async def end_logins(self, until_s: Mapping[Identity, int]) -> None:
        """Revoke the logins that members received until a Unix time in seconds.

        Call it after `PolicyStore.lead`. The revocation is in the log on return, and the servers are updated
        soon afterwards. Raises the control log's errors, and `OSError`.
        """
        async with self._changing:
            try:
                await self._take_over()
                await self._record(self._authority.revocations_seen, until_s, ())
            finally:
                self._wake.set()

    async def _revoke(self) -> None:
        async with self._changing:
            try:
                await self._control.policy_store.lead()
                await self._take_over()
                await self._record_revocations()
                if self._spared is not None:
                    # The policy goes first, so that a node knows why it is disconnected.
                    await wait_for_event(self._closing, POLICY_S)
                    await self._transport.barrier()
                    await self._push()
                    if self._spared:
                        await wait_for_event(self._closing, LEAD_S)
            finally:
                await self._end_sparing()
            if not self._pushed:
                await self._push()

    async def _record_revocations(self) -> None:
        """Record the logins that the policy revokes since the last call."""
        revoked = self._control.policy_store.record.revoked
        if revoked != self._authority.revocations_seen:
            holders = await self._holders(revoked - self._authority.revocations_seen)
            retired = [holder for holder in holders if holder.node_pub in revoked]
            until_s = {holder: int(time.time()) for holder in holders if holder.node_pub not in revoked}
            await self._record(revoked, until_s, retired)

    async def _record(
        self, revoked: frozenset[bytes], until_s: Mapping[Identity, int], retired: Iterable[Identity]
    ) -> None:
        """Write revoked logins to the authority's folder and to the log.

        Those of nodes with grants left are spared for now.
        """
        now_s = int(time.time())
        with_grants = frozenset(holder.login_pub for holder in until_s if self._book.grants_of(holder.tag))
        self._spared = with_grants | (self._spared or frozenset())
        # If the clock is ahead, logins that are still valid would seem to have expired.
        ended_s = now_s - GRACE_MS_MAX // 1000 if self._clock_check.confirmed else 0
        await asyncio.to_thread(
            self._authority.revoke_logins,
            revoked,
            {holder.login_pub: seconds for holder, seconds in until_s.items()},
            ended_s,
            retired={holder.login_pub: _ends_s(holder, now_s) for holder in retired},
            spare=self._spared,
        )
        self._pushed = False
        await self._log.put(LOGINS_KEY, zlib.compress(self._authority.dump_revoked()))

    async def _end_sparing(self) -> None:
        """Write an account that also rejects the spared logins."""
        if self._spared:
            await asyncio.to_thread(self._authority.revoke_logins, self._authority.revocations_seen, {}, 0)
            self._pushed = False
        self._spared = None

    async def _holders(self, fresh: frozenset[bytes]) -> list[Identity]:
        """Return the members that the revocations affect: by their key, a grant, or a link in its chain."""
        concerned = set(fresh)
        async for grant in in_turns(await grants_with(self._log, fresh)):
            # The grants of a former issuer have copies, so their holders lose nothing.
            copied = len(grant.links) == 2 and grant.links[0].subject_pub in fresh and grant.hash not in fresh
            if not copied and any(link.hash in fresh or link.subject_pub in fresh for link in grant.links):
                concerned.add(grant.subject_pub)
        concerned.discard(self._me.identity.node_pub)
        return [self._directory.lookup(member.tag) or member for member in members_with(self._log, concerned)]

    async def _push(self) -> None:
        """Send the newest account to the servers.

        :raises MeshfoldError: if none accepts it; it is sent again after the next connect
        """
        for attempt in range(1, TRIES_MAX + 1):
            try:
                self.pushed += await update_accounts(self._me.context, self._authority)
            except TransportTimeout:
                await wait_for_event(self._closing, RETRY_S)
                if attempt == TRIES_MAX or self._closing.is_set():
                    raise
            else:
                self._pushed = True
                return

    async def push_accounts(self) -> None:
        """Send accounts with changed signing keys to the servers, as the leader. Raises as `_push` does."""
        async with self._changing:
            await self._take_over()
            await self._push()

    async def _finish(self) -> None:
        """Finish the current step without its delays, or run a final one.

        Cancelling a connect would leave its connection open.
        """
        self._closing.set()
        with contextlib.suppress(MeshfoldError, OSError):
            async with asyncio.timeout(CLOSE_S):
                if not self._changing.locked():
                    await self._revoke()
                async with self._changing:
                    pass


def _ends_s(retired: Identity, now_s: int) -> int:
    """Return the Unix time in seconds when a retired node's identity and last expiring login have expired."""
    return max(retired.not_after_ms // 1000, now_s + LOGIN_S_MAX) + 1
