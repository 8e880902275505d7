"""`Runtime`: the state and services that the parts of a running node share.

A part gets the runtime as a constructor argument, beside the few other parts that it calls. What only one part needs is no
field here.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from meshfold.core import Address, Graph, Route, SystemClock
from meshfold.core.errors import FrameRejected, GrantDenied, MeshfoldError
from meshfold.core.model.problems import Problems
from meshfold.core.model.registry import Action
from meshfold.mesh.base.clocks import HybridClock
from meshfold.mesh.member.audit_log import AuditLog
from meshfold.mesh.member.context import Context
from meshfold.mesh.member.directory import Directory
from meshfold.mesh.member.enrolment import Enrolment, EnrolmentStore
from meshfold.mesh.member.known_voters import KnownVoters
from meshfold.mesh.member.refusals import Refusals
from meshfold.mesh.member.route_claims import RouteClaims
from meshfold.mesh.protocol.subjects import Subjects
from meshfold.mesh.telemetry import Recorder, TelemetrySettings
from meshfold.mesh.transport import NatsTransport
from meshfold.security import (
    Budgets,
    FreshnessNonce,
    Grant,
    GrantBook,
    Identity,
    Keyring,
    NodeKeys,
    Opener,
    PolicyKeeper,
    Sealer,
    StartRecord,
)
from meshfold.security.channel_table import ChannelTable

__all__ = ("Runtime", "create_runtime")

#: Seconds that a new grant may wait for a login that allows it.
LOGIN_S: Final = 5.0
#: Grants of another node that one heartbeat or query may show. The rest is ignored.
GRANTS_SHOWN_MAX: Final = 64


@dataclass(slots=True)
class Runtime:
    """One node between its start and its end."""

    name: str
    #: whether it only asks and reads, as commands do: it sends no heartbeats, so it does not count as a member
    quiet: bool
    context: Context
    #: wall clock at the start, ms
    started_ms: int
    loop: asyncio.AbstractEventLoop
    graph: Graph
    clock: HybridClock

    # Who this node is. `Credentials` renews identity and grants.
    keys: NodeKeys
    store: EnrolmentStore
    identity: Identity
    #: own grants, by hash
    grants: dict[bytes, Grant]

    # Whom it knows, and what they may do.
    known_voters: KnownVoters
    directory: Directory
    book: GrantBook
    budgets: Budgets
    claims: RouteClaims

    # The connection, and what seals and opens on it.
    subjects: Subjects
    transport: NatsTransport
    policy: PolicyKeeper
    keyring: Keyring
    sealer: Sealer
    opener: Opener
    #: proves that a query is fresh where its stamp cannot
    nonce: FreshnessNonce
    channels: ChannelTable

    # What it records.
    recorder: Recorder
    audit: AuditLog
    refusals: Refusals
    #: those of the parts of the node. The application has its own, in the graph
    problems: Problems

    #: start record of this incarnation; None if it keeps no state on disk
    start_record: StartRecord | None = None
    #: record of the newest wrapping key; empty until the first key is replaced
    wrap_record: bytes = b""
    #: set while the login at the broker has the rights of our grants
    login_current: asyncio.Event = field(default_factory=asyncio.Event)
    #: by address: the mirrors from which events of other sites have entered that route of the graph
    mirrors: dict[str, tuple[Address, ...]] = field(default_factory=dict[str, tuple[Address, ...]])

    @property
    def policy_epoch(self) -> int:
        """The epoch of the policy in force here."""
        return self.policy.record.policy_epoch

    @property
    def voters(self) -> tuple[Identity, ...]:
        """The voters. They may change while the node runs."""
        return self.known_voters.voters

    @property
    def voters_by_tag(self) -> Mapping[bytes, Identity]:
        """The voters by their tags."""
        return self.known_voters.by_tag

    @property
    def is_voter(self) -> bool:
        """Whether this node is one of the voters."""
        return not self.quiet and self.identity.tag in self.known_voters.by_tag

    def is_ours(self, identity: Identity) -> bool:
        """Whether an identity is that of this node."""
        return identity.tag == self.identity.tag

    def is_retired(self, identity: Identity) -> bool:
        """Whether the node's key is revoked, so that it is not a member any more."""
        return identity.node_pub in self.book.policy.revoked

    def require_voter(self, member: Identity) -> None:
        """Return if the member is a voter, or a learner that the root key proposed as one.

        :raises GrantDenied: if it is not
        """
        if member.tag not in self.known_voters.replicas:
            raise GrantDenied(
                f"{member.name} is not a voter", principal=member.name, action="CONSENSUS_MEMBER", route=""
            )

    def require(self, action: Action, route: Route[Any]) -> None:
        """Return if this node may take an action on a route. A refusal is recorded.

        :raises GrantDenied: if it may not
        """
        try:
            self.book.require(self.identity.tag, action, route.addr)
        except MeshfoldError as error:
            self.refusals.denied_to_us(route.text, action.name or "", str(error))
            raise

    async def wait_for_login(self) -> None:
        """Return when the broker allows what was granted last, or after `LOGIN_S`. Before that it drops what we publish."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOGIN_S):
                await self.login_current.wait()

    def add_grants(self, holder: Identity, grants: Iterable[bytes]) -> None:
        """Add the grants that another node shows. Invalid ones are rejected, and counted."""
        for raw in list(grants)[:GRANTS_SHOWN_MAX]:
            if self.book.has(holder.tag, raw):
                continue
            try:
                self.book.show(holder.tag, Grant.parse(raw), self.clock.now_ms())
            except FrameRejected as error:
                self.refusals.reject(error.reason, f"grant of {holder.name}")


def create_runtime(
    name: str,
    context: Context,
    enrolment: Enrolment,
    graph: Graph,
    telemetry: TelemetrySettings,
    *,
    quiet: bool,
) -> Runtime:
    """Create the runtime of a node. Nothing is connected or started yet."""
    clock = HybridClock(SystemClock())
    cluster = context.cluster
    identity = enrolment.identity
    keys = enrolment.keys
    directory = Directory(enrolment.trust, clock)
    voters = KnownVoters(directory, enrolment.voters)
    voters.load(context)
    directory.pin(identity.raw)

    audit = AuditLog(keys, clock)
    recorder = Recorder(graph, telemetry, node=name, mesh=context.mesh)
    refusals = Refusals(name, directory, audit, recorder)
    problems = Problems(name)
    book = GrantBook(
        cluster,
        frozenset({enrolment.trust.grant_root}),
        clock=clock.physical,
        directory=directory.lookup,
        decided=refusals.on_decision,
    )
    for grant in enrolment.grants:
        try:
            book.add(grant, clock.now_ms())
        except FrameRejected as error:
            short = grant.hash.hex()[:12]
            problems.report(f"grant {short}", f"grant {short} does not hold: {error}")

    subjects = Subjects(cluster, context.site)
    transport = _create_transport(name, context, enrolment, subjects, clock, voters)
    transport.on_event(refusals.on_transport_event)
    policy = PolicyKeeper(cluster, lambda: voters.by_tag, enrolment.store.restart_state.save_policy)
    keyring = Keyring(keys, identity)
    return Runtime(
        name=name,
        quiet=quiet,
        context=context,
        started_ms=clock.now_ms(),
        loop=asyncio.get_running_loop(),
        graph=graph,
        clock=clock,
        keys=keys,
        store=enrolment.store,
        identity=identity,
        grants={grant.hash: grant for grant in enrolment.grants},
        known_voters=voters,
        directory=directory,
        book=book,
        budgets=Budgets(),
        claims=RouteClaims(book, clock.mono_ns),
        subjects=subjects,
        transport=transport,
        policy=policy,
        keyring=keyring,
        sealer=Sealer(keys, cluster, graph.incarnation, keyring),
        opener=Opener(keyring, keys, cluster, directory.lookup, book, clock.physical, policy),
        nonce=FreshnessNonce(),
        channels=ChannelTable(clock.mono_ms()),
        recorder=recorder,
        audit=audit,
        refusals=refusals,
        problems=problems,
    )


def _create_transport(
    name: str,
    context: Context,
    enrolment: Enrolment,
    subjects: Subjects,
    clock: HybridClock,
    voters: KnownVoters,
) -> NatsTransport:
    login = context.login or enrolment.store.login(subjects, clock.now_ms, voters.replica_records)
    return NatsTransport(
        context.url,
        name=name,
        login=login.over(context.tls) if context.tls is not None else login,
        inbox_prefix=subjects.inbox(enrolment.identity.tag),
    )
