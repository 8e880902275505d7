"""Opens the Raft log in the folder of a voter."""

import os
from pathlib import Path

from meshfold_consensus.log_store import SHARED
from meshfold_consensus.raft_log import RaftLog, RaftTransport
from meshfold_core.errors import ConfigError
from meshfold_core.formats import Format
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.voter.folder import group_folder
from meshfold_mesh.voter.raft.transport import raft_id

__all__ = ("open_group",)


def _reject_single_voter_log(state_dir: Path) -> None:
    """Raise `ConfigError` if a single voter has left its log here.

    Several new voters would outvote it, and start with an empty log.
    """
    for snapshot in state_dir.glob("voter/*/raft/snapshot.*"):
        if not (snapshot.parent / SHARED).exists():
            raise ConfigError(
                f"{state_dir / 'voter'} holds the log of a mesh with one voter",
                fix="start it with the voters it was founded with; `meshfold voter add` and `remove`"
                " change them",
                item=str(state_dir / "voter"),
            )


def open_group(me: ThisNode, trust: MeshTrust, wire: RaftTransport) -> RaftLog:
    """Open this voter's replica of the log. It participates after `start`.

    :raises ConfigError: if the folder cannot be used, or belongs to another voter or mesh; or if the identity
        has voted and its replica is gone, so that it could vote differently
    :raises StoreDamaged: if acknowledged entries are damaged
    """
    identity = me.identity
    state_dir = me.context.state_dir
    founders = None
    if trust.known_voters.number == 0 and trust.is_voter:
        founders = sorted(raft_id(voter.tag) for voter in trust.voters)
        if len(founders) > 1:
            _reject_single_voter_log(state_dir)
    path = group_folder(state_dir, identity) / "raft"
    mark = me.store.restart_state.folder / "voted"
    # A voter that is not a founder received its log as a learner.
    has_voted = mark.exists() or (trust.is_voter and founders is None)
    if has_voted and not (path / "state").exists():
        replacement = f"join a new node, and run `meshfold voter replace {identity.name} NEW`"
        if len(trust.voters) == 1:
            replacement = "restore a backup with `meshfold voter restore`"
        raise ConfigError(
            f"{identity.name} has voted, and its log {path} is gone: under the same identity it could vote"
            " differently",
            fix=f"restore the folder; or {replacement}",
            item=str(path),
        )
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    Format.CONTROL_LOG.mark_folder(path.parent)
    log = RaftLog.open(
        path,
        group=GROUP,
        node=raft_id(identity.tag),
        names=lambda number: trust.directory.name_of(number.to_bytes(8, "big")),
        founders=founders,
        wire=wire,
        clock=me.clock.physical,
        seed=int.from_bytes(os.urandom(8), "big"),
    )
    write_private(mark, b"")
    return log
