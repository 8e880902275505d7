"""How several voters sign one policy record and hold the same keys.

The leader sends the record and its new keys to the other voters. Each checks that the record follows from its
own log, fetches any keys that it is missing, and signs. Only voters may use these calls.

Invariants: a voter signs only for the leader that it knows, only a record that follows from its own log, and
only if it holds the keys that the record names. It signs at most one record per rank, even across restarts,
and only within its `EpochBudget`. A record without the signatures of a majority is never used.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.errors import FrameRejected, KeyMissing, MeshfoldError, NoQuorum, NotLeader
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.policy import (
    KEYS_PAGE_MAX,
    POLICY_SIGN,
    VOTER_KEYS,
    KeyNames,
    PolicySignature,
    SignPolicy,
    VoterKeys,
)
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.voter.policy.epoch_budget import EpochBudget
from meshfold_mesh.voter.policy.last_signed import LastSigned, Rank
from meshfold_mesh.voter.policy.policy_rules import ended_revocations, follows
from meshfold_mesh.voter.policy.shared_keys import SharedKeys
from meshfold_mesh.voter.raft.transport import raft_id
from meshfold_mesh.voter.state.credential_renewal import grants_with
from meshfold_mesh.voter.state.member_registry import members_with
from meshfold_security import Identity, KeyTree, PolicyRecord, voters_hash

__all__ = ("PolicySigning",)

#: How far ahead another voter may claim to have signed. A larger claim could exhaust the mesh's policy
#: epochs.
AHEAD_MAX: Final = 64


class _Signature(NamedTuple):
    tag: bytes
    signature: bytes


class PolicySigning:
    """One voter's part in signing policy records.

    :param signed: file with the rank that this voter signed last
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        scope: Scope,
        requester: Requester,
        responder: Responder,
        log: RaftLog,
        tree: KeyTree,
        shared: SharedKeys,
        signed: Path,
    ) -> None:
        self._me = me
        self._trust = trust
        self._requester = requester
        self._log = log
        self._tree = tree
        self._shared = shared
        self._last_signed = LastSigned(signed)
        self._budget = EpochBudget(signed.with_name("epoch-budget"))
        self._signing = asyncio.Lock()
        self._fetching = asyncio.Lock()
        self._scope = scope
        responder.serve(POLICY_SIGN, self.handle_sign, prepare=self._learn_voters)
        responder.serve(VOTER_KEYS, self.handle_keys)

    def _others(self) -> list[Identity]:
        newest = [self._trust.directory.lookup(voter.tag) or voter for voter in self._trust.voters]
        return [voter for voter in newest if not self._me.is_ours(voter)]

    # -- client side --

    async def collect(self, record: PolicyRecord) -> tuple[PolicyRecord | None, Rank]:
        """Return the record with the signatures of a majority.

        If voters have already signed this rank, return None and their rank.

        :raises NoQuorum: if no majority signs it
        :raises QueueFull: if the epochs have risen too fast
        """
        noted = self._shared.applied(record.epochs)
        fresh = {name: value for name, value in self._shared.held().items() if noted.get(name) != value}
        request = SignPolicy(record.encode(), self._trust.known_voters.state().encode(), fresh)
        own = await self._sign(record)
        if own is None:
            return None, self._last_signed.rank
        voters = len(self._trust.voters)
        signatures = [own]
        refusals = list[str]()
        floor = Rank(0, 0)
        # The requests to slower voters continue after the return, because those voters must also store the
        # keys.
        pending = {
            self._scope.isolate("asking for a signature", self._request_signature(voter, record, request))
            for voter in self._others()
        }
        while pending and 2 * len(signatures) <= voters:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                outcome = "this voter is stopping" if task.cancelled() else task.result()
                if isinstance(outcome, str):
                    refusals.append(outcome)
                elif isinstance(outcome, _Signature):
                    signatures.append(outcome)
                else:
                    floor = max(floor, outcome)
        if 2 * len(signatures) > voters:
            return replace(
                record, signatures=tuple((signed.tag, signed.signature) for signed in signatures)
            ), floor
        if floor >= record.rank:
            return None, floor
        raise NoQuorum(
            f"{len(signatures)} of {voters} voters signed the policy, no majority: "
            + "; ".join(sorted(refusals)),
            fix="start the voters that are offline",
            group=GROUP,
        )

    async def _request_signature(
        self, voter: Identity, record: PolicyRecord, request: SignPolicy
    ) -> _Signature | Rank | str:
        """Return a voter's signature, the rank that it has already signed, or why there is neither."""
        try:
            answer = await self._requester.ask(voter, POLICY_SIGN, request)
            if answer.signed is not None:
                signed = Rank(*answer.signed)
                ahead = max(signed.policy_epoch - record.policy_epoch, signed.log_index - record.log_index)
                return signed if ahead <= AHEAD_MAX else f"{voter.name} is too far ahead"
            record.check_signature(voter, answer.signature)
            return _Signature(voter.tag, answer.signature)
        except MeshfoldError as error:
            return f"{voter.name}: {error}"

    async def fetch_keys(self, wanted: Mapping[str, bytes]) -> None:
        """Fetch keys from the other voters until none of `wanted` is missing.

        :raises NoQuorum: if the voters that respond do not have them all
        """
        for voter in self._others():
            missing = self._shared.missing(wanted)
            if not missing:
                return
            try:
                await self._fetch_from(voter, missing)
            except MeshfoldError:
                continue
        missing = self._shared.missing(wanted)
        if missing:
            raise NoQuorum(
                f"{self._me.identity.name} is missing {len(missing)} keys that the responding voters"
                " do not have",
                fix="start the voters that are offline: any majority of the voters has every key",
                group=GROUP,
            )

    async def catch_up(self) -> None:
        """Fetch the keys that this voter's log lists. Raises the same errors as `fetch_keys`."""
        await self.fetch_keys(self._shared.applied(self._applied().epochs))

    async def _fetch_from(self, voter: Identity, wanted: Mapping[str, bytes]) -> None:
        # The leader retries a slow query, and two threads must not write the same key file.
        async with self._fetching:
            names = sorted(self._shared.missing(wanted))
            for start in range(0, len(names), KEYS_PAGE_MAX):
                given = await self._requester.ask(
                    voter, VOTER_KEYS, KeyNames(names[start : start + KEYS_PAGE_MAX])
                )
                try:
                    await asyncio.to_thread(self._shared.take, wanted, given.keys)
                except ValueError as error:
                    raise FrameRejected("format", str(error)) from None

    # -- server side --

    async def handle_keys(self, sender: Identity, request: KeyNames) -> VoterKeys:
        """Handle `voter_keys`: the keys with these names, as far as they are here."""
        return VoterKeys(self._shared.give(request.names))

    async def _learn_voters(self, sender: Identity, request: SignPolicy) -> None:
        self._trust.known_voters.take(VoterState.decode(request.voter_state))

    async def handle_sign(self, sender: Identity, request: SignPolicy) -> PolicySignature:
        """Handle `policy_sign`: our signature, or the rank that we have signed already.

        :raises NotLeader: if it does not lead, as far as this voter knows
        :raises FrameRejected: if the record does not follow our log, or its keys cannot be fetched
        :raises QueueFull: if the epochs rise too fast
        """
        if self._log.leader != raft_id(sender.tag):
            raise NotLeader(f"{sender.name} does not lead {GROUP}", group=GROUP, leader=None)
        record = PolicyRecord.parse(request.record)
        known = self._applied()
        await self._check_follows(known, record)
        await self._fetch_new(sender, known, request.keys)
        self._check_commitments(known, record)
        signed = await self._sign(record)
        if signed is None:
            return PolicySignature(signed=self._last_signed.rank)
        return PolicySignature(signed.signature)

    def _applied(self) -> PolicyRecord:
        """The record as far as this voter has applied the log. The newest one may be missing."""
        saved = self._log.state.values.get("policy")
        if saved is not None:
            return PolicyRecord.parse(saved.value)
        return PolicyRecord(self._me.context.cluster, voters_hash(self._trust.voters), 0, 0)

    def _newest_valid(self) -> PolicyRecord:
        """Return the newest record that a majority has signed. A leader can write any record to the log."""
        received = self._trust.policy.record
        logged = self._applied()
        if logged.rank > received.rank:
            with contextlib.suppress(FrameRejected):
                logged.verify(self._me.context.cluster, self._trust.voters_by_tag)
                return logged
        return received

    async def _check_follows(self, known: PolicyRecord, proposed: PolicyRecord) -> None:
        """Check that a proposed record may replace the one that this voter knows.

        :raises FrameRejected: with reason `member` or `policy` if it may not
        """
        if (proposed.cluster, proposed.voters) != (self._me.context.cluster, voters_hash(self._trust.voters)):
            raise FrameRejected("member", "a record of another set of voters")
        ended = frozenset[bytes]()
        if not known.revoked <= proposed.revoked:
            grants = await grants_with(self._log, known.revoked)
            members = members_with(self._log, known.revoked)
            ended = ended_revocations(known, self._me.clock.now_ms(), grants, members)
        if known.log_index and not follows(known, proposed, ended):
            raise FrameRejected("policy", "a record that undoes an earlier change")

    async def _fetch_new(self, leader: Identity, known: PolicyRecord, keys: Mapping[str, bytes]) -> None:
        """Fetch the leader's new keys, and those in this voter's log that it missed while it was offline."""
        noted = self._shared.applied(known.epochs)
        for name, value in keys.items():
            if noted.get(name, value) != value:
                raise FrameRejected("commit", f"a key that does not match this voter's log: {name[:80]}")
        missing = self._shared.missing({**noted, **keys})
        if missing:
            await self._fetch_from(leader, missing)
        if self._shared.missing(keys):
            raise FrameRejected("key", "the leading voter did not send its keys")

    def _check_commitments(self, known: PolicyRecord, record: PolicyRecord) -> None:
        """Check that this voter holds the keys that the record's new rotations commit to."""
        before = set(known.epochs.rotations)
        for rotation in record.epochs.rotations:
            if rotation in before or rotation.shredded:
                continue
            try:
                commit = self._tree.outside_commitments if rotation.shreddable else self._tree.commitments
                held = commit(rotation.path, rotation.vector)
            except KeyMissing:
                raise FrameRejected("key", f"no key of {'.'.join(rotation.path) or '>'}") from None
            if held != rotation.kc:
                raise FrameRejected("commit", f"another key of {'.'.join(rotation.path) or '>'}")

    async def _sign(self, record: PolicyRecord) -> _Signature | None:
        """Sign a record, unless this voter has signed a different one of the same or a higher rank.

        The rank is written to disk first.
        """
        # A cancelled caller must not let the next write start before this one has finished.
        return await uninterrupted(self._sign_next(record))

    async def _sign_next(self, record: PolicyRecord) -> _Signature | None:
        digest = record.head_digest()
        async with self._signing:
            last = self._last_signed
            if record.rank <= last.rank and digest != last.digest:
                return None
            if record.rank > last.rank:
                # The leader pays too, so that its attempts do not raise its rank while the others refuse.
                if len(self._trust.voters) > 1:
                    now_ms = self._me.clock.now_ms()
                    await asyncio.to_thread(
                        self._budget.charge, self._newest_valid(), last.rank, record, now_ms
                    )
                await asyncio.to_thread(last.save, record.rank, digest)
            return _Signature(*record.sign(self._me.keys))
