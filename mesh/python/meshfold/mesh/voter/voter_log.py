"""The files of a voter. A mesh that never had more than one voter uses a `SoloLog`, every other one a `RaftLog`.

voter/log, voter/keys                       the only voter
voter/TAG/raft, voter/TAG/keys, .../signed  one of several; voters on one machine have separate folders
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from meshfold.consensus import RaftLog, SoloLog, Wire
from meshfold.consensus.new_group import write_group
from meshfold.core.errors import ConfigError
from meshfold.core.files import sync_path
from meshfold.mesh.base.files import write_private
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.protocol.subjects import GROUP
from meshfold.mesh.voter.raft_transport import raft_id
from meshfold.security import Identity
from meshfold.security.keys import destroy

__all__ = ("VoterLog", "convert_solo", "erase_keys", "group_folder", "is_solo", "open_group", "open_solo")

VoterLog = SoloLog | RaftLog


def is_solo(runtime: Runtime) -> bool:
    """Whether the mesh has one voter, and nobody ever proposed another."""
    return runtime.known_voters.number == 0 and len(runtime.known_voters.replicas) == 1


def group_folder(state_dir: Path, identity: Identity) -> Path:
    """The folder of one of several voters."""
    return state_dir / "voter" / identity.tag.hex()


def _other_founders(folder: Path, had: str) -> ConfigError:
    return ConfigError(
        f"{folder} holds the log of a mesh with {had}",
        fix="start it with the voters it was founded with; `meshfold voter add` and `remove` change them",
        item=str(folder),
    )


def open_solo(state_dir: Path, identity: Identity) -> SoloLog:
    """Open the log of the only voter. Raises as `SoloLog.open`, also if the mesh has several voters."""
    folder = state_dir / "voter"
    if (group_folder(state_dir, identity) / "raft").exists():
        raise _other_founders(folder, "several voters")
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    return SoloLog.open(folder / "log", group=GROUP, node=identity.name, number=raft_id(identity.tag))


def convert_solo(state_dir: Path, identity: Identity) -> None:
    """Turn the log of the only voter into a Raft group of one, with the same state and indexes. It continues after a crash.

    :raises OSError: if the disk cannot be written; otherwise as `open_solo`
    """
    solo = state_dir / "voter"
    folder = group_folder(state_dir, identity)
    if not (solo / "log").exists():
        return
    if not (folder / "raft").exists():
        folder.mkdir(exist_ok=True, mode=0o700)
        shutil.rmtree(folder / "raft.new", ignore_errors=True)
        log = open_solo(state_dir, identity)
        try:
            write_group(folder / "raft.new", raft_id(identity.tag), log.state, log.status().term)
        finally:
            log.close()
        (folder / "raft.new").rename(folder / "raft")
    if (solo / "keys").exists():
        (solo / "keys").rename(folder / "keys")
    sync_path(folder)
    sync_path(solo)
    shutil.rmtree(solo / "log")


def open_group(runtime: Runtime, wire: Wire) -> RaftLog:
    """Open this voter's replica of the log. It takes part after `start`.

    :raises ConfigError: if the folder cannot be used, or belongs to another voter or mesh; or if the identity has voted and its
        replica is gone, so that it could vote differently
    :raises StoreDamaged: if acknowledged entries are damaged
    """
    identity = runtime.identity
    state_dir = runtime.context.state_dir
    founders = None
    if runtime.known_voters.number == 0 and runtime.is_voter:
        if len(runtime.voters) == 1:
            convert_solo(state_dir, identity)
        elif (state_dir / "voter" / "log").exists():
            raise _other_founders(state_dir / "voter", "one voter")
        else:
            founders = sorted(raft_id(one.tag) for one in runtime.voters)
    path = group_folder(state_dir, identity) / "raft"
    mark = runtime.store.restart_state.folder / "voted"
    # A voter that is no founder got its log as a learner.
    has_voted = mark.exists() or (runtime.is_voter and founders is None)
    if has_voted and not (path / "state").exists():
        raise ConfigError(
            f"{identity.name} has voted, and its log {path} is gone: under the same identity it could vote otherwise",
            fix=f"put the folder back; or join a new node, and run `meshfold voter replace {identity.name} NEW`",
            item=str(path),
        )
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    log = RaftLog.open(
        path,
        group=GROUP,
        node=raft_id(identity.tag),
        names=lambda number: runtime.directory.name_of(number.to_bytes(8, "big")),
        founders=founders,
        wire=wire,
        clock=runtime.clock.physical,
        seed=int.from_bytes(os.urandom(8), "big"),
    )
    write_private(mark, b"")
    return log


def erase_keys(state_dir: Path, identity: Identity) -> None:
    """Overwrite and remove the keys of a former voter. Its log stays: it has the votes, in case the node is added again."""
    folder = group_folder(state_dir, identity) / "keys"
    for path in folder.glob("*.key"):
        destroy(path)
    shutil.rmtree(folder, ignore_errors=True)
