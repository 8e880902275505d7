"""Replaces the root keys of a mesh, and all that their thief may know.

It reads the folder of a stopped voter, and creates that of a new one, which is the only voter afterwards.
Nothing of the old folder changes, and the new one appears atomically. Like a rebuild, it starts new key
epochs. Nodes and other sites verify the new root keys with the `RootChain`.

Invariant: no private key of the old folder can sign or decrypt anything new, because a backup of it may have
been stolen with the root key.
"""

import os
import shutil
import tempfile
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from pathlib import Path

from meshfold_consensus.key_value_store import KeyValueStore
from meshfold_consensus.repair import write_group
from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.formats import Format
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import RootLock, enrol_locally
from meshfold_mesh.member.enrolment.grant_files import read_identity
from meshfold_mesh.member.enrolment.local_enrolment import is_operator, local_voters
from meshfold_mesh.member.enrolment.voter_state import VOTER_LIST_FILE, VoterState
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.site_names import LINK_PREFIX
from meshfold_mesh.voter.folder import group_folder
from meshfold_mesh.voter.grants.broker_key_rotation import ROTATION_KEY, write_configurations
from meshfold_mesh.voter.grants.former_issuers import COPIES
from meshfold_mesh.voter.raft.transport import raft_id
from meshfold_mesh.voter.rebuild import StoppedVoter, next_policy, rewrite, stopped_voter
from meshfold_mesh.voter.state.authorship import CreationId, logged_authorship
from meshfold_mesh.voter.state.credential_renewal import GRANTS, is_revoked, logged_grant
from meshfold_mesh.voter.state.link_registry import TOKENS, sites_with_next_key
from meshfold_mesh.voter.state.member_registry import BACKED_UP, RETIRED, UNAPPROVED
from meshfold_mesh.voter.state.member_registry import PREFIX as MEMBERS
from meshfold_mesh.voter.state.renewal_policy import RENEWABLE
from meshfold_security import Authority, Identity, Issuer, KeyStore, KeyTree
from meshfold_security.root_chain import RecoveryKey, RootChain
from meshfold_security.voter_list import Voter

__all__ = ("NewKeys", "RootRotationPlan", "rotate_root")


@dataclass(frozen=True, slots=True)
class NewKeys:
    """The secrets that the operator keeps after a rotation."""

    lock: RootLock
    #: `RecoveryKey.hash` of the key for the next rotation
    recovery_hash: bytes


@dataclass(frozen=True, slots=True)
class RootRotationPlan:
    """What happens to the members. All others follow by themselves."""

    #: those whose keys were in the folder of a voter, and those that the operator has named
    retired: list[Identity]
    #: those that get no keys until the operator approves them
    unapproved: list[Identity]


def rotate_root(
    context: Context,
    name: str,
    recovery: RecoveryKey,
    folder: Path,
    new_keys: Callable[[], NewKeys] | None,
    *,
    since_ms: int,
    retire: Collection[str] = (),
    newer_policy: bytes = b"",
) -> RootRotationPlan:
    """Create in `folder` the successor of the stopped voter `name`. Blocks until it is on disk.

    :param new_keys: called after all checks. With None, nothing is written
    :param since_ms: the Unix time of the theft. Members that have joined since then need an approval
    :param retire: the names of further members whose keys were stolen
    :param newer_policy: as for `rebuild`
    :raises ConfigError: if the recovery key is not that of the mesh, the folder is not empty, a name is
        unknown, or in the cases of `rebuild`
    :raises StoreDamaged: if the log is damaged
    :raises OSError: if the disk cannot be written; call this again
    """
    if folder.exists() and any(folder.iterdir()):
        raise ConfigError(f"{folder} is not empty", fix="name a new folder", item="--into")
    now_ms = time.time_ns() // 1_000_000
    with stopped_voter(context, name, newer_policy, now_ms) as old:
        root = Authority.generate(context.cluster)
        _next_chain(old, recovery, root, bytes(32))
        plan = _plan(context, old, since_ms, retire)
        if new_keys is None:
            return plan
        keys = new_keys()
        if keys.recovery_hash == recovery.hash:
            raise ConfigError(
                "a recovery key is used only once", fix="name a new file", item="--new-recovery-key-file"
            )
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
            fresh = Path(temporary) / "state"
            fresh.mkdir(mode=0o700)
            chain = _next_chain(old, recovery, root, keys.recovery_hash)
            authority = old.authority.rotated(fresh / "authority", root, chain, keys.lock, now_ms)
            voters = local_voters(authority, fresh, [name], now_ms)
            new = Context(context.mesh, context.cluster, context.url, fresh, authority.path, voters, 0)
            new = replace(new, created_ns=time.time_ns(), site=context.site)
            _write_voter(context, old, new, root, authority.issuer, plan, since_ms=since_ms, now_ms=now_ms)
            for path in context.state_dir.glob("nats-*"):
                shutil.copy(path, fresh)
            write_configurations(fresh, authority.accounts)
            new.save(link=False)
            os.sync()
            fresh.replace(folder)
            os.sync()
    return plan


def _next_chain(old: StoppedVoter, recovery: RecoveryKey, root: Authority, next_hash: bytes) -> RootChain:
    chain = old.known.trust.chain
    if not chain:
        raise ConfigError(
            "this mesh has no recovery key",
            fix="if the root key is still safe, create one with `meshfold voter set-recovery-key`",
            item="--recovery-key-file",
        )
    if recovery.hash != chain.recovery_hash:
        raise ConfigError(
            "this is not the recovery key of the mesh",
            fix="use the one from `meshfold init`, or from the last rotation",
            item="--recovery-key-file",
        )
    chain = chain.rotated(recovery, root, next_hash)
    try:
        chain.verify(root.cluster)
    except FrameRejected as error:
        raise ConfigError(error.detail, fix="create a new mesh", item="--recovery-key-file") from None
    return chain


def _plan(context: Context, old: StoppedVoter, since_ms: int, retire: Collection[str]) -> RootRotationPlan:
    revoked = frozenset[bytes]().union(*(policy.revoked for policy in old.policies))
    logged = (Identity.parse(saved.value) for saved in old.state.snapshot(MEMBERS).values())
    local = list(filter(None, map(read_identity, context.state_dir.glob("nodes/*"))))
    members = {
        member.tag: member
        for member in (*logged, *local, *old.known.replicas.values())
        if member.node_pub not in revoked and RETIRED + member.node_pub.hex() not in old.state.values
    }
    if unknown := set(retire).difference(member.name for member in members.values()):
        raise ConfigError(
            f"no member named {min(unknown)!r}", fix="`meshfold node ls` lists them", item="--retire"
        )
    exposed = {*retire, *(member.name for member in (*local, *old.known.replicas.values()))}
    exposed |= {
        member.name for member in members.values() if BACKED_UP + member.tag.hex() in old.state.values
    }
    plan = RootRotationPlan([], [])
    for member in sorted(members.values(), key=lambda member: member.name):
        joined_ms = logged_authorship(old.state, CreationId("member", member.tag.hex())).created_ms
        if exposed & {member.name, member_of(member.name)} or is_operator(member.name):
            plan.retired.append(member)
        # A link node gets the keys of the links.
        elif (joined_ms or member.not_before_ms) >= since_ms or member.name.startswith(LINK_PREFIX):
            plan.unapproved.append(member)
    return plan


def _write_voter(
    context: Context,
    old: StoppedVoter,
    new: Context,
    root: Authority,
    issuer: Issuer,
    plan: RootRotationPlan,
    *,
    since_ms: int,
    now_ms: int,
) -> None:
    """Write the keys, the control log and the voter list of the new voter."""
    own = enrol_locally(new, old.enrolment.identity.name, now_ms)
    folder = group_folder(new.state_dir, own.identity)
    folder.mkdir(parents=True, mode=0o700)
    Format.CONTROL_LOG.mark_folder(folder)
    shutil.copytree(group_folder(context.state_dir, old.enrolment.identity) / "keys", folder / "keys")
    tree = KeyTree(new.cluster, KeyStore.load(folder / "keys"))
    retired = {member.node_pub for member in plan.retired}
    # As after the removal of a voter, the earlier grants end with their issuers.
    issuers = {
        logged_grant(saved.value).links[0].subject_pub for saved in old.state.snapshot(GRANTS).values()
    }
    record = next_policy(old.policies, own, tree, retired | issuers, now_ms)
    key_id = tree.store.generate_enrol_key()
    revoked = frozenset(retired).union(*(policy.revoked for policy in old.policies))
    changes: dict[str, bytes | None] = {
        **_copied_grants(old.state, issuer, revoked, since_ms),
        **sites_with_next_key(old.state, key_id),
        **dict.fromkeys(old.state.snapshot(TOKENS)),
        **{UNAPPROVED + member.tag.hex(): b"" for member in plan.unapproved},
        ROTATION_KEY: None,
    }
    voters = old.next_list(root, Voter(own.identity, issuer.certificate), now_ms)
    rewrite(old.state, record, voters, key_id, changes)
    write_group(folder / "raft", raft_id(own.identity.tag), old.state, old.term + 1)
    state = VoterState(voters.encode(), roots=bytes(issuer.roots))
    write_private(new.state_dir / VOTER_LIST_FILE, state.encode())


def _copied_grants(
    state: KeyValueStore, issuer: Issuer, revoked: frozenset[bytes], since_ms: int
) -> dict[str, bytes]:
    """Return the log values with which a new issuer takes over the grants of the others.

    A grant without an author since `since_ms` ends, because the thief may have signed it.
    """
    values: dict[str, bytes] = {}
    for saved in state.snapshot(GRANTS).values():
        grant = logged_grant(saved.value)
        name = grant.hash.hex()
        record = logged_authorship(state, CreationId.of_grant(grant))
        is_suspect = record.author is None and record.created_ms is not None and record.created_ms >= since_ms
        if len(grant.links) != 2 or is_revoked(grant, revoked) or is_suspect:
            continue
        copy = issuer.copy_of(grant)
        values |= {COPIES + name: copy.raw, GRANTS + copy.hash.hex(): copy.raw}
        if (renewal_policy := state.values.get(RENEWABLE + name)) is not None:
            values[RENEWABLE + copy.hash.hex()] = renewal_policy.value
    return values
