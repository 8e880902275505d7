"""Opens a node that belongs to no mesh, for a gateway whose routes are all local.

Its folder has an authority of its own, which nothing else trusts. The node never connects, so it needs no
server and no voter, and it keeps recording like any node that is offline. `meshfold up` can run the mesh of
that folder, so that commands reach the node.
"""

import os
from pathlib import Path
from typing import Final

from meshfold_core.formats import Format
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.base.folders import FolderLock, state_folder
from meshfold_mesh.member.config.settings import NodeSettings
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import AuthorityFolder, local_voters
from meshfold_mesh.member.enrolment.local_enrolment import own_all_routes
from meshfold_mesh.node import Node

__all__ = ("STANDALONE_NAME", "open_standalone")

STANDALONE_NAME: Final = "gateway"


def open_standalone(folder: Path, settings: NodeSettings) -> Node:
    """Return the node of a folder, which is created if needed. The node is not entered yet.

    :raises ConfigError: if the folder cannot be used
    """
    folder = state_folder(folder)
    now_ms = SystemClock.wall_ns() // 1_000_000
    lock = FolderLock(folder, "gateway")
    lock.acquire()
    try:
        Format.STATE_FOLDER.mark_folder(folder)
        authority = AuthorityFolder.open_or_found(folder, now_ms)
        # It runs only in `meshfold up`.
        voters = local_voters(authority, folder, ["hub"], now_ms)
        own_all_routes(folder, STANDALONE_NAME)
    finally:
        lock.release()
    context = Context(
        "standalone",
        authority.cluster,
        "nats://standalone.invalid",
        folder,
        authority.path,
        voters,
        os.getpid(),
        shutdown_timeout_s=settings.shutdown_timeout_s,
        standalone=True,
    )
    return Node(STANDALONE_NAME, context, health_listen=settings.health_listen)
