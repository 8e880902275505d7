"""Rebuilds the control log from one stopped voter, after a majority of the voters was lost permanently.

The lost voters may have committed decisions that this voter never saw, and nodes may know about them. Every
counter that nodes compare therefore skips ahead: the log indexes, which are the fencing tokens, the policy's
rank, the key epochs, and the number of the voter list.

The log is replaced atomically, and then the voter list. After a crash between the two steps, the voter finds
the list in its log.
"""

import contextlib
import os
import time
from collections.abc import Generator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshfold_consensus import Command, Op
from meshfold_consensus.key_value_store import KeyValueStore
from meshfold_consensus.repair import read_replica, write_group
from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.enrolment import (
    AuthorityFolder,
    Enrolment,
    MemberFolder,
    RootLock,
    enrol_locally,
    identity_of,
)
from meshfold_mesh.member.enrolment.voter_state import VOTER_LIST_FILE, VoterState
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.voter.folder import group_folder
from meshfold_mesh.voter.grants.broker_key_rotation import ROTATION_KEY, with_generation
from meshfold_mesh.voter.policy.enrol_keys import CURRENT_KEY
from meshfold_mesh.voter.policy.invite_log import INVITES
from meshfold_mesh.voter.policy.policy_rules import shreddable_below
from meshfold_mesh.voter.policy.policy_store import NEXT_KEY, POLICY_KEY, VOTERS_KEY
from meshfold_mesh.voter.policy.shared_keys import PREFIX as KEYS
from meshfold_mesh.voter.raft.transport import raft_id
from meshfold_mesh.voter.store.catalog.store_catalog import heads_after_rebuild
from meshfold_security import Authority, Epochs, KeyRotation, KeyStore, KeyTree, PolicyRecord, voters_hash
from meshfold_security.stamps import first_stamp
from meshfold_security.voter_list import Voter, VoterList

__all__ = (
    "MAY_BE_LOST",
    "RebuildResult",
    "StoppedVoter",
    "next_policy",
    "rebuild",
    "rewrite",
    "stopped_voter",
)

#: How far the counters skip ahead. Indexes and list numbers also follow the clock, so they never repeat.
INDEXES_SKIPPED: Final = 1 << 32
POLICIES_SKIPPED: Final = 1 << 16
#: More than a stolen leader can add; see `EpochBudget`.
POLICY_EPOCHS_SKIPPED: Final = 1 << 20
EPOCHS_SKIPPED: Final = 256

MAY_BE_LOST: Final = (
    (
        "revocations, unless --policy has them: compare `meshfold grant ls` and `meshfold node ls` with what"
        " you know, and revoke again"
    ),
    "grants and members: running nodes present theirs again; others may have to join again",
    "later revisions of the rules: compare with `meshfold rules plan`, and apply them again",
    "values that applications wrote to the control log",
    "keys of later epochs, and with them the stored events of that time",
    "uses of join tokens, so all tokens are withdrawn",
)


@dataclass(frozen=True, slots=True)
class RebuildResult:
    """What a rebuild starts from. Whatever was decided after `last_index` is lost."""

    voter: str
    last_index: int
    #: names of the other voters, which are retired
    retired: tuple[str, ...]


def rebuild(
    context: Context, name: str, lock: RootLock, *, newer_policy: bytes = b"", dry_run: bool = False
) -> RebuildResult:
    """Make the stopped voter `name` the only voter of its mesh. Blocks until the result is on disk.

    :param newer_policy: the file `policy` of a node that has seen more than this voter. Its revocations are
        kept, and the counters skip ahead of it. It is needed if the same copy was rebuilt before.
    :param dry_run: change nothing
    :raises ConfigError: if the node is running or is not a voter, the lock is the wrong one, or the policy is
        not one of this mesh
    :raises StoreDamaged: if its log is damaged
    :raises OSError: if the disk cannot be written; call this again
    """
    now_ms = time.time_ns() // 1_000_000
    with stopped_voter(context, name, newer_policy, now_ms) as voter:
        own = voter.enrolment
        root = voter.authority.root(lock)
        lost = [other for other in voter.known.replicas.values() if other.tag != own.identity.tag]
        rebuilt = RebuildResult(name, voter.state.applied, tuple(other.name for other in lost))
        if dry_run:
            return rebuilt
        folder = group_folder(context.state_dir, own.identity)
        voters = voter.next_list(root, Voter(own.identity, voter.authority.issuer.certificate), now_ms)
        tree = KeyTree(context.cluster, KeyStore.load(folder / "keys"))
        record = next_policy(voter.policies, own, tree, {other.node_pub for other in lost}, now_ms)
        key_id = tree.store.generate_enrol_key()
        rewrite(
            voter.state, record, voters, key_id, {ROTATION_KEY: with_generation(voter.state.values, key_id)}
        )
        # The original of a backup may have started again. Inserting an incarnation keeps this copy from being
        # treated as its clone.
        own.store.restart_state.begin(own.keys, context.cluster, os.urandom(8), first_stamp(now_ms))
        voter.authority.save_recovery_login(lock)
        write_group(folder / "raft", raft_id(own.identity.tag), voter.state, voter.term + 1)
        voter.known.take(VoterState(voters.encode()))
        write_private(own.store.restart_state.folder / VOTER_LIST_FILE, voter.known.state().encode())
    return rebuilt


@dataclass(frozen=True, slots=True)
class StoppedVoter:
    """What the folder of a voter has."""

    authority: AuthorityFolder
    enrolment: Enrolment
    known: KnownVoters
    state: KeyValueStore
    term: int
    policies: list[PolicyRecord]

    def next_list(self, root: Authority, voter: Voter, now_ms: int) -> VoterList:
        """Return a list with one voter, which replaces every earlier one."""
        return VoterList.propose(
            root, max(self.known.number + POLICIES_SKIPPED, now_ms), (), (voter,), now_ms
        )


@contextlib.contextmanager
def stopped_voter(context: Context, name: str, newer_policy: bytes, now_ms: int) -> Generator[StoppedVoter]:
    """Read the folder of a voter, which cannot start during the block. It raises the errors of `rebuild`."""
    if context.authority_dir is None:
        raise _no_voter(name)
    authority = AuthorityFolder.open(context.authority_dir)
    own = _enrolment(context, name, now_ms)
    known = KnownVoters(Directory(own.trust, HybridClock(SystemClock())), own.voters)
    known.load(context)
    with contextlib.closing(own.store.restart_state) as files:
        files.acquire()
        state, term = _read(context.state_dir, own, known)
        yield StoppedVoter(authority, own, known, state, term, _policies(state, own, newer_policy))


def _no_voter(name: str) -> ConfigError:
    return ConfigError(
        f"{name} has no control log here",
        fix="name the folder of a voter, or of its backup",
        item="--state-dir",
    )


def _enrolment(context: Context, name: str, now_ms: int) -> Enrolment:
    if name == context.member:
        return MemberFolder.open(context.state_dir).enrolment()
    return enrol_locally(context, identity_of(context, name).name, now_ms)


def _read(state_dir: Path, own: Enrolment, known: KnownVoters) -> tuple[KeyValueStore, int]:
    path = group_folder(state_dir, own.identity) / "raft"
    if own.identity.tag not in known.by_tag or not path.exists():
        raise _no_voter(own.identity.name)
    state, term = read_replica(path, raft_id(own.identity.tag))
    if POLICY_KEY not in state.values:
        raise _no_voter(own.identity.name)
    return state, term


def _policies(state: KeyValueStore, own: Enrolment, newer: bytes) -> list[PolicyRecord]:
    """The policies that are known. As a node, this voter may have received a newer one than its log has."""
    raws = filter(None, (newer, state.values[POLICY_KEY].value, own.store.restart_state.policy()))
    with contextlib.suppress(FrameRejected):
        records = list(map(PolicyRecord.parse, raws))
        if all(record.cluster == own.trust.cluster for record in records):
            return records
    raise ConfigError(
        "the policy is damaged, or belongs to another mesh",
        fix="copy the file `policy` from the folder of a node of this mesh",
        item="--policy",
    )


def next_policy(
    seen: list[PolicyRecord], own: Enrolment, tree: KeyTree, lost: set[bytes], now_ms: int
) -> PolicyRecord:
    """Return the policy of a single voter, with new keys, which also revokes `lost`."""
    old = max(seen, key=lambda earlier: earlier.rank)
    epoch = old.policy_epoch + POLICY_EPOCHS_SKIPPED
    new = replace(
        old,
        voters=voters_hash((own.identity,)),
        policy_epoch=epoch,
        log_index=old.log_index + POLICIES_SKIPPED,
        revoked=frozenset(lost).union(*(earlier.revoked for earlier in seen)),
        epochs=_new_keys(tree, old.epochs, epoch, now_ms),
    )
    return replace(new, signatures=(new.sign(own.keys),))


def _new_keys(tree: KeyTree, epochs: Epochs, policy_epoch: int, now_ms: int) -> Epochs:
    """Replace every key.

    No older key is needed afterwards, so it does not matter which of them this voter has.
    """
    store = tree.store
    root = epochs.timeline(())[-1][1][0] + EPOCHS_SKIPPED
    # The policy does not name the epoch of the members' key.
    # It skips as far as the root, and so past every earlier rebuild.
    skipped = root - max(
        (epoch for epoch in range(root - EPOCHS_SKIPPED + 1) if store.has_root(epoch)), default=0
    )
    store.generate_members_key(
        max((members_key[0] for members_key in store.members()), default=0) + skipped, now_ms
    )
    store.generate_root_keys(root)
    rotations = [KeyRotation((), root, now_ms, policy_epoch, tree.commitments((), (root,)))]
    for path in shreddable_below(epochs, [()]):
        rotation = KeyRotation(
            path, epochs.timeline(path)[-1][1][-1] + EPOCHS_SKIPPED, now_ms, policy_epoch, shreddable=True
        )
        store.generate_shreddable_keys(path, rotation.epoch)
        rotations.append(replace(rotation, kc=tree.outside_commitments(path, rotation.vector)))
    return epochs.with_rotations(rotations, now_ms)


def rewrite(
    state: KeyValueStore,
    record: PolicyRecord,
    voters: VoterList,
    enrol_key_id: int,
    changes: Mapping[str, bytes | None],
) -> None:
    """Rewrite the state.

    The voter then finishes the rebuild like any other change of voters, and lists its keys again.

    :param changes: further values by key. None deletes one
    """
    values = {key: saved.value[:8] for key, saved in state.snapshot(INVITES).items()}
    values |= {POLICY_KEY: record.encode(), VOTERS_KEY: voters.encode(), NEXT_KEY: voters.encode()}
    values |= heads_after_rebuild(state, voters.issued_ms)
    values[CURRENT_KEY] = b"%d" % enrol_key_id
    commands = [
        Command(Op.DELETE, key) if value is None else Command(Op.PUT, key, value)
        for key, value in {**values, **changes, **dict.fromkeys(state.snapshot(KEYS))}.items()
    ]
    # Each earlier rebuild may have skipped ahead of the clock.
    # The policy tells how many there were, even if this log is older.
    by_clock = (voters.issued_ms << 6) + record.policy_epoch // POLICIES_SKIPPED * INDEXES_SKIPPED
    for index, command in enumerate(commands, max(state.applied + INDEXES_SKIPPED, by_clock)):
        state.apply(index, command)
