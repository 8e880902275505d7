"""Keeps a node's grants, identity, login, keys and policy up to date.

The node queries the voters at startup, when keys are missing, when a voter reports that its grants have
changed, and when its login is due for renewal. It also queries each new leader, because the last one may have
failed before such a report. A node without any grant polls, and starts participating once it receives one.
"""

import asyncio
import contextlib
import os
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Final

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Backoff, Subtasks, wait_for_event
from meshfold_core.errors import (
    FrameRejected,
    GrantDenied,
    GrantRevoked,
    MeshfoldError,
    NoQuorum,
    NotLeader,
    TransportTimeout,
)
from meshfold_core.model.problems import Problems
from meshfold_core.ports.transport import TransportEvent
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.credentials import (
    GRANTED,
    KEYS,
    SHREDDED,
    ErasureStatus,
    FetchKeys,
    MemberKeys,
    ProofOfPossession,
    ShreddedEpoch,
)
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold_security import Grant, Identity, Keyring, PolicyRecord, prove_possession, voters_hash
from meshfold_security.grant import newest_generations

__all__ = ("Credentials",)

#: The seconds that a starting node, and a command, wait for a voter.
KEYS_WAIT_S: Final = 60.0
COMMAND_WAIT_S: Final = 20.0
#: The timeout of one query, in seconds. With a single voter it doubles up to the maximum, because a busy
#: voter would otherwise spend its time on queries that have already timed out.
KEYS_ASK_S: Final = KEYS.timeout_s
KEYS_ASK_S_MAX: Final = 16.0
#: The same for a refresh. All nodes refresh at once when the voters change.
REFRESH_ASK_S: Final = 2.5
#: The backoff between these queries, in seconds. A fiftieth of the elapsed time is added.
FIRST_PAUSE_S: Final = 0.1
#: Seconds that one of several voters waits for a majority.
VOTERS_WAIT_S: Final = 300.0
#: If no voter responds within this many seconds, a starting node continues with its saved keys, provided that
#: the grace period allows it.
RESUME_S: Final = 3.0
#: The initial backoff in seconds after a refresh that no voter responded to. It doubles up to `RETRY_S`.
FIRST_RETRY_S: Final = 0.5
#: Seconds between two checks whether a routine refresh is due. This spreads the queries to a new leader.
REFRESH_S: Final = 600.0
#: The same after a failure, or after a response that was only partly accepted, because a voter's clock may
#: have been wrong.
RETRY_S: Final = 30.0
#: The same for a node without any grant.
GRANTLESS_S: Final = 5.0
#: A login is renewed after this many milliseconds. It is valid for at least a day. Before that, a routine
#: refresh and any at the low reporting rate keep it unless its basis changes, because each new one costs a
#: reconnect and about 50 kB. Grants and identities are renewed with it, days before they expire.
KEEP_LOGIN_MS: Final = 6 * 3_600_000
#: If the server rejects the login, the node requests a new one immediately, and then with this backoff.
REFUSED: Final = Backoff(0.5, 30.0)
#: The maximum identity renewals that wait to be saved while the disk is full. Beyond that, the oldest is
#: dropped.
UNSAVED_MAX: Final = 64


class Credentials:
    """Refreshes the credentials of one node.

    :param take_part: called when the node has keys and a grant for the first time
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        keyring: Keyring,
        connection: BrokerConnection,
        problems: Problems,
        scope: Scope,
        responder: Responder,
        voter_client: VoterClient,
        policy_sync: PolicySync,
        take_part: Callable[[], Awaitable[None]],
    ) -> None:
        self._me = me
        self._trust = trust
        self._keyring = keyring
        self._connection = connection
        self._problems = problems
        self._scope = scope
        self._voter_client = voter_client
        self._policy_sync = policy_sync
        self._take_part = take_part
        self._takes_part = False
        #: whether the last refresh failed, or accepted only part of the response
        self._incomplete = False
        #: whether the next refresh also renews the login at the broker
        self._renew_login = False
        #: the delays before further logins; None unless the server has rejected the last one
        self._login_delays: Iterator[float] | None = None
        self._started = False
        #: the backoff before the next attempt, while no voter responds or credentials from a former issuer
        #: are in use; otherwise 0
        self._again_s = 0.0
        self._logging_in = asyncio.Lock()
        #: `_login_basis` of the last response that had a login, and when that login was saved
        self._last_login: tuple[object, int] = (None, 0)
        #: what is in use and not on disk yet: hashes of grants, and the functions that save identities
        self._unsaved_grants: set[bytes] = set()
        self._unsaved: deque[Callable[[], None]] = deque(maxlen=UNSAVED_MAX)
        #: hashes of the grants whose files are still to be removed
        self._dropped_grants: set[bytes] = set()
        #: voters and grace period at the last refresh; login and saved keys depend on them
        self._terms: tuple[bytes, int] | None = None
        #: the Raft term of the leader that has responded last
        self._refreshed_term = 0
        connection.login_current.set()
        connection.transport.on_event(self._on_transport_event)
        policy_sync.on_policy(self._on_policy)
        responder.serve(GRANTED, self.answer_granted)
        responder.serve(SHREDDED, self.answer_shredded)

    async def begin(self, *, needs_keys: bool = True) -> None:
        """Fetch the first keys. A node without a grant starts without keys.

        If no voter responds, the node continues with the keys of its last run for the rest of the grace
        period.

        :raises TransportTimeout: if the single voter does not respond
        :raises NoQuorum: if no majority of several voters responds
        :raises MeshfoldError: the error that a voter responded with
        """
        if not self._me.grants:
            await self._refresh(renew_login=False)
            return
        # A retry that has the saved keys fetches none: on a slow connection, the response would delay the
        # subscriptions beyond their timeout again. The narrow login cannot subscribe, so it is replaced.
        if not self._again_s or self._connection.transport.narrow:
            await self._fetch_or_resume(needs_keys=needs_keys)
        await self._begin_taking_part()

    async def _fetch_or_resume(self, *, needs_keys: bool) -> None:
        async with Subtasks() as subtasks:
            fetch = subtasks.start(self._fetch_first())
            await asyncio.wait({fetch}, timeout=RESUME_S)
            if (
                not fetch.done()
                and self._terms is None
                and (self._policy_sync.saved_keys.resume() or not needs_keys)
            ):
                self._again_s = FIRST_RETRY_S
            elif await fetch or self._connection.transport.narrow:
                await self._connection.transport.renew()

    def start(self) -> None:
        """Refresh regularly from now on."""
        self._started = True
        self._scope.spawn("refreshing", self._run())
        # Let a login in progress finish, because cancelling a connect could leave its connection open.
        self._scope.defer(self._logging_in.acquire)

    def refresh_soon(self) -> None:
        """Trigger a refresh now."""
        self._policy_sync.refresh_needed.set()

    def renew_login_soon(self) -> None:
        """Trigger a refresh and a new login now, because this node's permissions have changed."""
        self._renew_login = True
        self._connection.login_current.clear()
        self.refresh_soon()

    def _on_transport_event(self, event: TransportEvent) -> None:
        if event.kind != "connected":
            return
        if not self._connection.transport.narrow:
            self._login_delays = None
            return
        self._login_delays = self._login_delays or chain([0.0], REFUSED.delays())
        self._scope.call_later(next(self._login_delays), self.renew_login_soon)

    async def _fetch_first(self) -> bool:
        """Retry until a voter responds. Return whether the broker login has new permissions."""
        loop = self._scope.loop
        several = len(self._trust.voters) > 1
        wait_s = COMMAND_WAIT_S if self._me.quiet else KEYS_WAIT_S
        if self._trust.is_voter and several:
            # Voters need a majority to start, and an operator may be starting them by hand.
            wait_s = VOTERS_WAIT_S
        deadline = loop.time() + wait_s
        ask_s = KEYS_ASK_S
        while True:
            try:
                return await self._install(await self._ask_keys(ask_s))
            except (TransportTimeout, NotLeader, NoQuorum) as error:
                if loop.time() > deadline:
                    raise self._no_answer(error, wait_s) from None
                await asyncio.sleep(FIRST_PAUSE_S + (loop.time() - deadline + wait_s) / 50)
                ask_s = min(2 * ask_s, KEYS_ASK_S_MAX)

    def _no_answer(self, error: MeshfoldError, wait_s: float) -> MeshfoldError:
        me = self._me
        trust = self._trust
        if len(trust.voters) > 1:
            return NoQuorum(
                f"{me.name} got no keys within {wait_s:.0f} s: {error.what}",
                fix=f"start the voters that are offline: more than half of {len(trust.voters)}"
                " must be running",
                group=GROUP,
            )
        voter = ", ".join(voter.name for voter in trust.voters)
        return TransportTimeout(
            f"no voter answered {me.name} within {wait_s:.0f} s",
            fix=f"check that the hub is running. It is the voter {voter}",
            timeout_s=wait_s,
        )

    async def _ask_keys(self, ask_s: float, *, login: bool = True) -> MemberKeys:
        grants = [grant.raw for grant in self._me.grants.values()]
        request = FetchKeys(
            grants,
            nonce=os.urandom(16),
            login=login,
            routes=self._trust.wildcard_routes.name_next(),
            is_backed_up=self._me.context.authority_dir is not None or self._trust.is_voter,
        )
        try:
            answer = await self._voter_client.ask(KEYS, request, ask_s, self._prove)
        except GrantDenied, GrantRevoked:
            self._policy_sync.saved_keys.erase()
            raise
        except FrameRejected as error:
            if error.reason == "unwrap":
                self._policy_sync.replace_lost_wrap()
            raise
        if answer.nonce != request.nonce:
            raise FrameRejected("replay", "the response to another request")
        return answer

    def _prove(self, voter: Identity, request: FetchKeys, challenge: bytes) -> FetchKeys:
        """Add a proof for one voter that this node holds the key of its grants."""
        incarnation = self._me.graph.incarnation
        proof = prove_possession(
            self._me.keys,
            cluster=self._me.context.cluster,
            verifier_pub=voter.node_pub,
            verb=KEYS.name,
            request=request.signed_part(),
            challenge=challenge,
            incarnation=incarnation,
        )
        return structs.replace(request, possession=ProofOfPossession(challenge, proof, incarnation))

    async def _install(self, answer: MemberKeys) -> bool:
        """Apply a voter's response: keys, policy, grants, issuers and login.

        Return whether the login has new permissions. Everything is applied before the first `await`, so that
        a revocation that arrives in the meantime sees the new grants. It is saved afterwards.
        """
        me = self._me
        trust = self._trust
        problems = self._problems
        trust.known_voters.take(VoterState.decode(answer.voter_state))
        record = PolicyRecord.parse(answer.policy)
        if record.voters != voters_hash(trust.voters):
            raise NoQuorum("the voters are changing", fix="try again shortly", group=GROUP)
        self._terms = record.voters, record.grace_ms
        me.reporting.offline_max_ms = answer.offline_max_ms
        me.reporting.is_fast_by_rules = answer.has_fast_rate
        self._refreshed_term = answer.term
        self._policy_sync.take_response(record, answer.packet)
        now_ms = me.clock.now_ms()
        renewed = self._apply_identities(answer)
        held = {grant.raw for grant in me.grants.values()}
        grants = [Grant.parse(raw) for raw in answer.grants if raw not in held]
        fresh = [grant for grant in grants if grant.tag == me.identity.tag and grant.hash not in me.grants]
        me.grants.update({grant.hash: grant for grant in fresh})
        self._drop_expired(confirmed=set(answer.grants))
        # Other nodes consider only the first grants that are presented to them.
        last_first = sorted(me.grants.values(), key=lambda grant: -grant.not_after_ms)
        me.grants = {grant.hash: grant for grant in last_first}
        for grant in me.grants.values():
            # A grant that was invalid at the start may be valid now, because the clock was wrong.
            with contextlib.suppress(FrameRejected):
                trust.book.add(grant, now_ms)
                problems.clear(f"grant {grant.hash.hex()[:12]}")
        self._drop_replaced(confirmed=set(answer.grants))
        self._unsaved_grants.update(grant.hash for grant in fresh)
        self._unsaved += renewed
        try:
            changed = await self._save(answer, record.grace_ms)
        except OSError as error:
            self._incomplete = True
            problems.report(
                "credentials", f"new credentials cannot be saved: {error}; free some space, or check the disk"
            )
            return False
        problems.clear("credentials")
        return changed

    def _drop_expired(self, *, confirmed: Collection[bytes]) -> None:
        """Stop presenting grants that have expired, or are from a former root. The next save removes them.

        :param confirmed: the records of the grants that a voter still accepts. They are retained, because
            this node's clock may be ahead
        """
        me = self._me
        now_ms = me.clock.now_ms()
        expired = [
            grant.hash
            for grant in me.grants.values()
            if (grant.not_after_ms < now_ms and grant.raw not in confirmed)
            or grant.links[0].issuer_pub not in self._trust.book.roots
        ]
        self._drop(expired)

    def _drop_replaced(self, *, confirmed: Collection[bytes]) -> None:
        """Stop presenting the grants that a valid later one replaces, unless a voter has just sent them."""
        me = self._me
        valid = [grant for grant in self._trust.book.grants_of(me.identity.tag) if grant.hash in me.grants]
        kept = {*confirmed, *(grant.raw for grant in newest_generations(valid))}
        self._drop([grant.hash for grant in valid if grant.raw not in kept])

    def _drop(self, hashes: list[bytes]) -> None:
        for grant_hash in hashes:
            del self._me.grants[grant_hash]
            self._problems.clear(f"grant {grant_hash.hex()[:12]}")
        if hashes:
            self._dropped_grants.update(hashes)

    async def _save(self, answer: MemberKeys, grace_ms: int) -> bool:
        """Save the logins and anything else that is unsaved. Return whether the login has new permissions."""
        while self._unsaved:
            await asyncio.to_thread(self._unsaved[0])
            self._unsaved.popleft()
        grants = [grant for grant in self._me.grants.values() if grant.hash in self._unsaved_grants]
        changed = await asyncio.to_thread(self._me.store.save, grants, self._trust.directory.trust)
        self._unsaved_grants.clear()
        save_logins = partial(self._me.store.save_logins, has_login=not self._connection.transport.narrow)
        try:
            if answer.login:
                self._last_login = None, 0
                changed |= await asyncio.to_thread(save_logins, answer.login, answer.narrow, grace_ms // 1000)
                self._last_login = _login_basis(answer), self._me.clock.now_ms()
                self._problems.clear("login")
        except FrameRejected as error:
            # The clock of the voter that signed it may be wrong. Use the rest of the response, and keep the
            # old login.
            self._incomplete = True
            self._problems.report("login", f"the login that a voter sent was rejected: {error}")
        # Remove them last, so that a crash always leaves either a grant or its replacement.
        if dropped := sorted(self._dropped_grants):
            await asyncio.to_thread(
                self._me.store.remove, [gone for gone in dropped if gone not in self._me.grants]
            )
            self._dropped_grants.difference_update(dropped)
        return changed

    def _apply_identities(self, answer: MemberKeys) -> list[Callable[[], None]]:
        """Use renewed identities of this node and of the voters. Return the functions that save them.

        :raises FrameRejected: if one does not verify, or has another key or name
        """
        me = self._me
        trust = self._trust
        store = self._me.store
        save = list[Callable[[], None]]()
        raw = answer.identity
        if raw and raw != me.identity.raw:
            identity = trust.directory.admit(raw)
            if (identity.node_pub, identity.name) != (me.identity.node_pub, me.identity.name):
                raise FrameRejected("member", "another node's identity")
            save.append(partial(store.save_identity, identity))
            me.identity = identity
        voters = tuple(answer.voters)
        if (
            trust.known_voters.current is None
            and voters
            and voters != tuple(voter.raw for voter in trust.voters)
        ):
            admitted = [trust.directory.admit(renewed) for renewed in voters]
            if {renewed.node_pub for renewed in admitted} != {voter.node_pub for voter in trust.voters}:
                raise FrameRejected("member", "other voters")
            if voters == tuple(renewed.raw for renewed in admitted):
                save.append(partial(store.save_voters, voters))
        return save

    async def _run(self) -> None:
        wake = self._policy_sync.refresh_needed
        while True:
            pause_s = self._again_s or (RETRY_S if self._incomplete else REFRESH_S)
            await wait_for_event(wake, pause_s if self._me.grants else GRANTLESS_S)
            is_routine = pause_s == REFRESH_S and not wake.is_set()
            if is_routine and self._is_up_to_date():
                continue
            wake.clear()
            renew_login = self._renew_login
            self._renew_login = False
            await self._refresh(renew_login=renew_login, is_routine=is_routine)
            if not self._renew_login:
                self._connection.login_current.set()

    def _is_up_to_date(self) -> bool:
        """Whether the login is recent, and the voters are still in the term of the last refresh."""
        trust = self._trust
        heartbeats = filter(None, map(trust.directory.last, trust.voters_by_tag))
        term = max((row.term for heartbeat in heartbeats for row in heartbeat.groups), default=None)
        return bool(self._me.grants) and self._has_recent_login and term == self._refreshed_term

    @property
    def _has_recent_login(self) -> bool:
        return 0 <= self._me.clock.now_ms() - self._last_login[1] < KEEP_LOGIN_MS

    async def _refresh(self, *, renew_login: bool, is_routine: bool = False) -> None:
        """Query the voters, and log in again if the login's permissions have changed."""
        me = self._me
        had_grants = bool(me.grants)
        self._incomplete = False
        again_s = min(max(2 * self._again_s, FIRST_RETRY_S), RETRY_S)
        self._again_s = 0.0
        try:
            answer = await self._ask_again(
                min(REFRESH_ASK_S + again_s, KEYS_ASK_S_MAX),
                may_keep_login=(is_routine or me.reporting.may_be_low) and not renew_login,
            )
            changed = await self._install(answer)
            if changed or renew_login:
                await self._log_in()
            if me.grants:
                await self._begin_taking_part()
            self._problems.clear("keys")
            if self._misses_copies():
                self._again_s = again_s
        except (MeshfoldError, OSError) as error:
            if isinstance(error, TRANSIENT):
                self._again_s = again_s
            if isinstance(error, GrantRevoked):
                # A node without grants cannot decrypt the policy that revokes them, so it applies the
                # revocation itself.
                policy = self._trust.book.policy
                revoked = policy.revoked | frozenset(me.grants)
                self._trust.book.set_policy(replace(policy, revoked=revoked))
                me.store.disable(me.grants)
                me.grants.clear()
                self._keyring.forget_past()
            elif type(error) is GrantDenied:
                # No grant is left and none will be renewed, so the node polls as often as one that never had
                # any.
                self._drop_expired(confirmed=())
            # For a node without a grant, this error is the normal response.
            self._incomplete = True
            if had_grants:
                self._problems.report("keys", f"keys and grants not refreshed: {error}")
            if renew_login and not self._connection.transport.narrow:
                # The last grant may have been revoked, and the broker must not allow more than the remaining
                # grants do.
                with contextlib.suppress(MeshfoldError):
                    await self._log_in()

    async def _ask_again(self, ask_s: float, *, may_keep_login: bool) -> MemberKeys:
        """The response has no login if the node can keep the one that it has."""
        basis, _ = self._last_login
        if self._has_recent_login and may_keep_login and not self._connection.transport.narrow:
            answer = await self._ask_keys(ask_s, login=False)
            if _login_basis(answer) == basis:
                return answer
        return await self._ask_keys(ask_s)

    async def _log_in(self) -> None:
        async with self._logging_in:
            await self._connection.transport.renew()

    def _misses_copies(self) -> bool:
        """Whether a grant is from the issuer of a removed voter, and its copy has not arrived yet."""
        former = {issuer.grant_pub for issuer in self._trust.known_voters.former_issuers()}
        grants = self._trust.book.grants_of(self._me.identity.tag)
        lasting = [grant.capabilities for grant in grants if grant.links[-1].issuer_pub not in former]
        return any(grant.capabilities not in lasting for grant in grants)

    async def _begin_taking_part(self) -> None:
        if not self._takes_part:
            await self._take_part()
            self._takes_part = True

    def _on_policy(self, record: PolicyRecord) -> None:
        """Drop this node's grants that a newer policy revokes.

        Refresh if the policy has different voters or a different grace period.
        """
        me = self._me
        if self._started and self._terms != (record.voters, record.grace_ms):
            self.refresh_soon()
        revoked = [
            grant_hash
            for grant_hash, grant in me.grants.items()
            if any(link.hash in record.revoked or link.issuer_pub in record.revoked for link in grant.links)
        ]
        for grant_hash in revoked:
            del me.grants[grant_hash]
        if revoked:
            self._keyring.forget_past()
            me.store.disable(revoked)
            self.renew_login_soon()

    async def answer_granted(self, sender: Identity, request: Empty) -> Empty:
        """Handle `granted`: a voter has a new grant for this node, or one of its grants has expired."""
        self.renew_login_soon()
        return NOTHING

    async def answer_shredded(self, sender: Identity, request: ShreddedEpoch) -> ErasureStatus:
        """Handle `shredded`: report whether an epoch is erased here."""
        return ErasureStatus(await self._policy_sync.has_shredded(request.name))


def _login_basis(answer: MemberKeys) -> object:
    """Return what determines the permissions, the signer and the lifetime of a login."""
    grace_ms = PolicyRecord.parse(answer.policy).grace_ms
    return sorted(answer.grants), answer.identity, answer.voter_state, grace_ms
