"""The folders of the replicas of a member. They are in `replicas/` of its own folder.

1/ 2/ ...      the folder of a joined node for each replica.
               A process takes the first that no other has claimed
N/claimed      locked from `Node.open` until the node has stopped
N/unfinished   present if the replica has run, and its outbox has not been checked since
admitting      locked while a process uses the member's keys to have a replica admitted
handling       locked by the process that runs the handlers; `handlers` lists them
sweeping       locked by the process that sends the outboxes of replicas that are gone
"""

import contextlib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import as_config_error
from meshfold_mesh.base.folders import FolderLock
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.member_folder import MemberFolder
from meshfold_mesh.protocol.replicas import REPLICAS_MAX
from meshfold_security import NodeKeys

__all__ = ("UNFINISHED", "ReplicaFolder", "context_in", "replica_lock", "try_lock")

UNFINISHED: Final = "unfinished"


def replica_lock(folder: Path, name: str) -> FolderLock:
    """Return a lock that replicas compete for."""
    return FolderLock(folder, "replica", name=name)


def try_lock(lock: FolderLock) -> bool:
    """Acquire a lock. Return False if another process holds it.

    :raises ConfigError: if its folder cannot be used
    """
    try:
        lock.acquire()
    except ConfigError as error:
        if not error.fields.get("in_use"):
            raise
        return False
    return True


def context_in(folder: Path, name: str, member: Context) -> Context:
    """Return the context of a replica, which connects to the server in the same way as its member."""
    return replace(member, state_dir=folder, authority_dir=None, member=name)


@dataclass(frozen=True)
class ReplicaFolder:
    """The folder that this process has claimed."""

    path: Path
    keys: NodeKeys
    claim: FolderLock

    @classmethod
    def claim_first(cls, replicas: Path) -> ReplicaFolder:
        """Claim the first free folder. A new one gets its keys now.

        :raises ConfigError: if there is none, or it cannot be used
        """
        with as_config_error("create the folder of the replicas"):
            replicas.mkdir(mode=0o700, exist_ok=True)
        for number in range(1, REPLICAS_MAX + 1):
            path = replicas / str(number)
            claim = replica_lock(path, "claimed")
            if try_lock(claim):
                try:
                    return cls(path, _keys_in(path), claim)
                except BaseException:
                    claim.release()
                    raise
        raise ConfigError(
            f"{replicas} is already in use by {REPLICAS_MAX} replicas",
            fix="run fewer replicas",
            item="replicas",
        )


def _keys_in(folder: Path) -> NodeKeys:
    if MemberFolder.exists(folder):
        return NodeKeys.load(folder)
    # These keys may already have been admitted, with a response that was lost.
    with contextlib.suppress(ConfigError):
        return NodeKeys.load(folder)
    with as_config_error("save the keys of a replica"):
        for path in folder.glob("*.key"):
            path.unlink()
        keys = NodeKeys.generate()
        keys.save(folder)
    return keys
