"""A majority of the voters renews the issuers, also after they have ended. Nobody else can."""

import os
from collections.abc import Sequence

import pytest

from mesh.tests.support.absences import check_flow, switch_off_for
from mesh.tests.support.node_parts import parts_of
from meshfold.core import Address, SystemClock
from meshfold.core.errors import FrameRejected
from meshfold.security import Capability
from meshfold.testing import SimulatedMesh
from meshfold_core.model.registry import Action
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_security import Authority, GrantStore, Identity, Issuer, NodeKeys
from meshfold_security.issuer_validity import ISSUER_VALIDITY_MS, Confirmation
from meshfold_security.voter_list import Voter, VoterList

DAY_MS = 86_400_000
VOTERS = ("a", "b", "c")


class Papers:
    """Three voters whose first term ended long ago, and a member that knows their list."""

    def __init__(self) -> None:
        clock = HybridClock(SystemClock())
        self.now_ms = clock.now_ms()
        self.founded_ms = self.now_ms - 400 * DAY_MS
        self.root = Authority.generate(os.urandom(16))
        self.keys = {name: NodeKeys.generate() for name in VOTERS}
        self.issuers = {
            name: Issuer.generate(
                self.root, not_before_ms=0, not_after_ms=self.founded_ms + ISSUER_VALIDITY_MS
            )
            for name in VOTERS
        }
        self.directory = Directory(self.issuers["a"].trust, clock)
        self.known = KnownVoters(self.directory, ())
        self.put_in_force(0, VOTERS)

    def identity(self, name: str, keys: NodeKeys, signer: str) -> Identity:
        return self.issuers[signer].issue_identity(
            node_pub=keys.node_pub,
            wrap_pub=keys.wrap_pub,
            channel_pub=keys.channel_pub,
            login_pub=keys.login_pub,
            name=name,
            roles=("node",),
            not_before_ms=0,
            not_after_ms=self.now_ms + 1000 * DAY_MS,
        )

    def put_in_force(self, number: int, names: Sequence[str]) -> None:
        voters = [
            Voter(self.identity(name, self.keys[name], name), self.issuers[name].certificate)
            for name in names
        ]
        self.known.take(
            VoterState(VoterList.propose(self.root, number, (), voters, self.founded_ms).encode())
        )

    def confirm(self, keys: NodeKeys, days: int, number: int = 0) -> None:
        confirmation = Confirmation.issue(keys, self.root.cluster, number, self.now_ms + days * DAY_MS)
        self.known.take(VoterState(confirmations=(confirmation.raw,)))

    def accepts(self, signer: str) -> bool:
        """Whether the member accepts a new grant and a new identity of an issuer.

        Both or none have to count.
        """
        keys = NodeKeys.generate()
        book = GrantStore(self.root.cluster, frozenset({self.root.grant_pub}), clock=SystemClock())
        book.set_issuer_expiries(self.directory.terms)
        everything = (Capability(Action.OWN, ">"),)
        grant = self.issuers[signer].issue_grant(
            keys.node_pub, everything, not_after_ms=self.now_ms + 1000 * DAY_MS
        )
        book.add(grant, self.now_ms)
        allowed = book.probe(keys.tag, Action.OWN, Address.parse("edge/tank/level")).allowed
        try:
            self.directory.admit(self.identity("new", keys, signer).raw)
        except FrameRejected:
            assert not allowed
        else:
            assert allowed
        return allowed


def test_one_voter_of_three_cannot_renew_itself() -> None:
    papers = Papers()
    for days in (10_000, 20_000):
        papers.confirm(papers.keys["c"], days)
    papers.confirm(NodeKeys.generate(), 10_000)
    forged = Confirmation.issue(papers.keys["a"], papers.root.cluster, 0, papers.now_ms + DAY_MS).raw[
        :-64
    ] + bytes(64)
    with pytest.raises(FrameRejected):
        papers.known.take(VoterState(confirmations=(forged,)))
    assert not papers.accepts("c")
    papers.confirm(papers.keys["a"], 90)
    assert papers.accepts("c")
    assert papers.known.issuers_expire_ms == papers.now_ms + 90 * DAY_MS
    # An older confirmation that is sent again does not shorten the term.
    papers.confirm(papers.keys["a"], -1)
    assert papers.accepts("a")


def test_the_issuer_of_a_removed_voter_ends_also_where_no_revocation_arrives() -> None:
    papers = Papers()
    papers.put_in_force(1, ("a", "b"))
    for name in VOTERS:
        papers.confirm(papers.keys[name], 90, number=0)
    assert not papers.accepts("a"), "confirmations of the former list"
    for name in ("a", "c"):
        papers.confirm(papers.keys[name], 90, number=1)
    assert not papers.accepts("a"), "the removed voter has no vote"
    papers.confirm(papers.keys["b"], 90, number=1)
    assert papers.accepts("a")
    assert not papers.accepts("c")


@pytest.mark.slow
@pytest.mark.mesh(voters=VOTERS)
async def test_two_voters_of_three_renew_issuers_that_have_ended_and_members_come_back(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    for node in await mesh.start("edge", "panel"):
        await mesh.stop(node)
    await mesh.stop("a")
    await switch_off_for(mesh, 800, "b", "c")
    edge, panel = await mesh.start("edge", "panel")
    await check_flow(mesh, edge, panel)
    assert not parts_of(edge).me.identity.due(parts_of(edge).me.clock.now_ms())
    await mesh.start("a")
    await mesh.advance(5)
    assert (await mesh.status()).problems == []


@pytest.mark.slow
async def test_a_member_comes_back_to_voters_that_it_never_knew_and_refuses_the_former_one(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.start("edge", "panel", "heir")
    for name in ("edge", "panel"):
        await mesh.stop(name)
    await mesh.command(f"voter replace hub heir --key-file {mesh.root_key}")
    await mesh.stop("hub")
    await switch_off_for(mesh, 800, "heir")
    edge, panel = await mesh.start("edge", "panel")
    await check_flow(mesh, edge, panel)
    trust = parts_of(edge).trust
    assert [voter.name for voter in trust.voters] == ["heir"]
    former = Issuer.load(mesh.folder("hub") / "authority" / "issuer")
    assert trust.book.end_ms(former.delegation.leaf) < parts_of(edge).me.clock.now_ms()
