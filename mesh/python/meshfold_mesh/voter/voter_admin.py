"""The operator's side of changing the voters.

It proposes a voter list that is signed with the root key, and polls until that list is in force.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import ConfigError, FrameRejected, MeshfoldError, NoQuorum
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.members import (
    MEMBER,
    MEMBER_RETIRE,
    MemberName,
    RetireMember,
    list_members,
)
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.protocol.voters import (
    VOTER_APPOINT,
    VOTER_CHANGE,
    VOTER_STATE,
    AppointIssuer,
    ChangeVoters,
    VoterListing,
    VoterRow,
    VoterStatus,
)
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold_security import Authority, Identity, IssuerCertificate, PolicyTracker
from meshfold_security.root_chain import RootChain
from meshfold_security.voter_list import VOTERS_MAX, Voter, VoterList

__all__ = ("VoterAdmin", "list_voters", "recorded_member")

PAUSE_S: Final = 0.1
PAUSE_S_MAX: Final = 1.0


class _State(NamedTuple):
    replica: VoterStatus
    certificate: IssuerCertificate | None


async def _states(
    known_voters: KnownVoters, requester: Requester, nodes: Iterable[Identity]
) -> dict[bytes, _State]:
    """The responses to `voter_state` by tag, of the nodes that respond."""
    states: dict[bytes, _State] = {}

    async def ask(node: Identity) -> None:
        with contextlib.suppress(MeshfoldError, ValueError):
            replica = await requester.ask(node, VOTER_STATE, NOTHING)
            known_voters.take(VoterState.decode(replica.voter_state))
            certificate = IssuerCertificate.parse(replica.certificate) if replica.certificate else None
            states[node.tag] = _State(replica, certificate)

    await all_of(map(ask, nodes))
    return states


def _row(node: Identity, state: _State | None, *, votes: bool) -> VoterRow:
    replica = state.replica if state else VoterStatus(b"", b"", applied=None, leads=False, trouble="")
    return VoterRow(
        name=node.name,
        id=node.tag.hex(),
        role=("leader" if replica.leads else "follower") if votes else "learner",
        responds=replica.applied is not None,
        applied=replica.applied,
        trouble=replica.trouble,
    )


async def list_voters(known_voters: KnownVoters, policy: PolicyTracker, requester: Requester) -> VoterListing:
    """Query every voter and learner for its state. This needs no majority."""
    known = known_voters
    states = await _states(known_voters, requester, known.replicas.values())
    rows = [_row(node, states.get(tag), votes=tag in known.by_tag) for tag, node in known.replicas.items()]
    leader = next((row.name for row in rows if row.role == "leader"), None)
    record = policy.record
    grace_s = record.grace_ms / 1000 if record.signatures else None
    return VoterListing(known.number, leader, grace_s, known.issuers_expire_ms, rows)


async def recorded_member(directory: Directory, voter_client: VoterClient, name: str) -> Identity | None:
    """Return the identity of a member as it was recorded when it joined; None if no member has the name.

    :raises FrameRejected: if the identity in the response is not signed by the authority, or has another name
    """
    recorded = await voter_client.ask(MEMBER, MemberName(name))
    if not recorded.identity:
        return None
    member = directory.admit(recorded.identity)
    if member.name != name:
        raise FrameRejected("member", f"a voter answers with the identity of {member.name} for {name}")
    return member


class VoterAdmin:
    """Changes the voters through an administrator's node that has access to an authority.

    Every method is idempotent, and resumes an interrupted call. The methods raise `ConfigError` if the change
    is rejected, and `NoQuorum` if it does not finish in time, in which case the voters may still finish it.

    :param wait_s: the timeout for one change, in seconds
    :param progress: called with a message whenever the change is waiting for something new
    """

    def __init__(
        self,
        *,
        context: Context,
        clock: HybridClock,
        known_voters: KnownVoters,
        directory: Directory,
        requester: Requester,
        voter_client: VoterClient,
        root: Authority,
        wait_s: float = 60.0,
        progress: Callable[[str], object] = lambda text: None,
    ) -> None:
        assert context.authority_dir is not None
        self._authority = AuthorityFolder.open(context.authority_dir)
        self._clock = clock
        self._known_voters = known_voters
        self._directory = directory
        self._known = known_voters
        self._requester = requester
        self._voter_client = voter_client
        self._root = root
        self._wait_s = wait_s
        self._progress = progress

    async def add(self, name: str) -> None:
        """Make a running member a voter."""
        await self._drive(partial(self._with, name))

    async def remove(self, name: str) -> None:
        """Make a voter or learner an ordinary member."""
        await self._drive(partial(self._without, name))

    async def replace(self, old: str, new: str) -> None:
        """Add `new`, remove `old`, and retire it."""
        if old == new:
            raise ConfigError(f"{old} cannot replace itself", fix="join a node with another name", item=new)
        await self._drive(partial(self._check_known, old))
        await self.add(new)
        await self.remove(old)
        await self._drive(partial(self._retire, old))

    async def set_recovery_key(self, recovery_hash: bytes) -> None:
        """Commit the mesh to a recovery key, unless it has another one."""

        async def commit() -> None:
            if not self._directory.trust.roots:
                await self._query(ChangeVoters(roots=bytes(RootChain.begin(self._root, recovery_hash))))

        await self._drive(commit)
        if self._directory.trust.chain.recovery_hash != recovery_hash:
            raise ConfigError(
                "the mesh already has another recovery key",
                fix="only `meshfold voter rotate-root` replaces it",
                item="recovery key",
            )

    async def _retire(self, name: str) -> None:
        await self._voter_client.ask(MEMBER_RETIRE, RetireMember(name, reason="replaced"))

    async def _query(self, request: ChangeVoters) -> str:
        progress = await self._voter_client.ask(VOTER_CHANGE, request)
        self._known.take(VoterState.decode(progress.voter_state))
        return progress.waiting

    async def _drive(self, propose: Callable[[], Awaitable[VoterList | None]]) -> None:
        """Submit proposals until there is nothing left to propose.

        The signed list decides that, not a voter's claim.
        """
        loop = asyncio.get_running_loop()
        said = ""
        pause_s = PAUSE_S
        deadline = loop.time() + self._wait_s
        while True:
            try:
                await self._query(ChangeVoters())
                if (proposal := await propose()) is None:
                    return
                waiting = await self._query(ChangeVoters(proposal.encode()))
                if self._known.number >= proposal.number:
                    continue
            except TRANSIENT as error:
                waiting = error.what
            if loop.time() > deadline:
                raise NoQuorum(
                    f"the change of voters is not finished after {self._wait_s:g} s: {waiting}",
                    fix="see `meshfold voter ls`; the same command continues the change",
                    group=GROUP,
                )
            if waiting and waiting != said:
                self._progress(said := waiting)
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, PAUSE_S_MAX)

    def _voters(self) -> list[Voter]:
        if self._known.current is not None:
            return list(self._known.current.voters)
        return [Voter(voter, self._authority.issuer.certificate) for voter in self._known.voters]

    def _propose(self, voters: list[Voter]) -> VoterList:
        known = self._known
        same = (
            proposal
            for proposal in known.proposals
            if proposal.keys == frozenset(voter.identity.node_pub for voter in voters)
        )
        now_ms = self._clock.now_ms()
        return next(same, None) or VoterList.propose(
            self._root, known.number + 1, known.voters, voters, now_ms
        )

    async def _check_known(self, name: str) -> None:
        """Reject a name that no member has ever had, because it is probably misspelled."""
        if all(voter.name != name for voter in self._known.replicas.values()):
            members = await list_members(self._voter_client.ask)
            if all(row.name != name for row in members):
                raise ConfigError(f"no voter named {name!r}", fix="`meshfold voter ls` lists them", item=name)

    async def _without(self, name: str) -> VoterList | None:
        await self._check_known(name)
        if all(voter.name != name for voter in self._known.replicas.values()):
            return None
        rest = [voter for voter in self._voters() if voter.identity.name != name]
        if not rest:
            raise ConfigError(f"{name} is the only voter", fix="add another one first", item=name)
        proposal = self._propose(rest)
        await self._responding(list(proposal.identities))
        return proposal

    async def _with(self, name: str) -> VoterList | None:
        known = self._known
        if any(voter.name == name for voter in known.voters):
            return None
        if len(known.voters) >= VOTERS_MAX:
            raise ConfigError(f"a mesh has at most {VOTERS_MAX} voters", fix="remove one first", item=name)
        number = known.number
        member = await self._member(name)
        state = (await self._responding([*known.voters, member])).get(member.tag)
        if state is None:
            raise ConfigError(
                f"{name} does not respond", fix="start it: meshfold node run", item=name, because="silent"
            )
        if known.number != number:
            raise NoQuorum("the voters have changed meanwhile", group=GROUP)
        voters = self._voters()
        held = state.certificate
        for listed in (*voters, *(voter for proposal in known.proposals for voter in proposal.voters)):
            if held is not None and listed.certificate.identity_pub == held.identity_pub:
                # It is a learner already, or runs from the folder of a voter.
                return self._propose([*voters, Voter(member, listed.certificate)])
        return await self._appoint(voters, member)

    async def _appoint(self, voters: list[Voter], member: Identity) -> VoterList:
        """Send a new issuer to a member. Return the proposal that names both."""
        files = self._authority.files_for_voter(self._root, self._clock.now_ms())
        proposal = self._propose(
            [*voters, Voter(member, IssuerCertificate.parse(files["issuer/certificate"]))]
        )
        request = AppointIssuer(self._known.state().encode(), proposal.encode(), files)
        await self._requester.ask(member, VOTER_APPOINT, request)
        return proposal

    async def _member(self, name: str) -> Identity:
        member = await recorded_member(self._directory, self._voter_client, name)
        if member is None:
            raise ConfigError(
                f"no member named {name!r}",
                fix=f"run `meshfold node invite {name}`, and wait until `meshfold status` lists it",
                item=name,
            )
        return member

    async def _responding(self, voters: list[Identity]) -> dict[bytes, _State]:
        """The states of the future voters.

        :raises ConfigError: if no majority of them responds
        """
        states = await _states(self._known_voters, self._requester, voters)
        if 2 * len(states) <= len(voters):
            silent = ", ".join(voter.name for voter in voters if voter.tag not in states)
            raise ConfigError(
                f"refused: only {len(states)} of the {len(voters)} future voters would respond,"
                " which is no majority",
                fix=f"start {silent}, and wait until `meshfold status` lists them; or if a voter is lost,"
                " remove that one first",
                item="voters",
                because="silent",
            )
        return states
