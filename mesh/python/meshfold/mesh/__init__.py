"""Routes between nodes over a NATS broker.

Names are imported on first use, so that a command imports only what it needs.
"""

from __future__ import annotations

# Importing `typing` would take most of the time before the command line handles Ctrl-C.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshfold.core.errors import ConfigError, MeshError, TooLarge, TransportClosed, TransportTimeout
    from meshfold.mesh.apps.runner import run_app
    from meshfold.mesh.bridge import Bridge
    from meshfold.mesh.context import Context
    from meshfold.mesh.local import LocalMesh
    from meshfold.mesh.node import Member, Node, WriteAnswer
    from meshfold.mesh.node.placement import NodePlacement
    from meshfold.mesh.queues.consumer import QueueConsumer
    from meshfold.mesh.queues.job import Job
    from meshfold.mesh.queues.settlements import Settlement
    from meshfold.mesh.queues.snapshot import QueueSnapshot
    from meshfold.mesh.queues.work_queue import WorkQueue
    from meshfold.mesh.reply import Reply
    from meshfold.mesh.rpc.control_log import NodeLog
    from meshfold.mesh.rpc.election import Election
    from meshfold.mesh.work.join import MeshJoinPlan
    from meshfold.mesh.work.work import TaskStatus, Work

__all__ = (
    "Bridge",
    "ConfigError",
    "Context",
    "Election",
    "Job",
    "LocalMesh",
    "Member",
    "MeshError",
    "MeshJoinPlan",
    "Node",
    "NodeLog",
    "NodePlacement",
    "QueueConsumer",
    "QueueSnapshot",
    "Reply",
    "Settlement",
    "TaskStatus",
    "TooLarge",
    "TransportClosed",
    "TransportTimeout",
    "Work",
    "WorkQueue",
    "WriteAnswer",
    "run_app",
)

_HOMES = {
    "Bridge": "meshfold.mesh.bridge",
    "Context": "meshfold.mesh.context",
    "Election": "meshfold.mesh.rpc.election",
    "Job": "meshfold.mesh.queues.job",
    "LocalMesh": "meshfold.mesh.local",
    "Member": "meshfold.mesh.node",
    "MeshJoinPlan": "meshfold.mesh.work.join",
    "Node": "meshfold.mesh.node",
    "QueueConsumer": "meshfold.mesh.queues.consumer",
    "QueueSnapshot": "meshfold.mesh.queues.snapshot",
    "NodeLog": "meshfold.mesh.rpc.control_log",
    "NodePlacement": "meshfold.mesh.node.placement",
    "Reply": "meshfold.mesh.reply",
    "Settlement": "meshfold.mesh.queues.settlements",
    "TaskStatus": "meshfold.mesh.work.work",
    "Work": "meshfold.mesh.work.work",
    "WorkQueue": "meshfold.mesh.queues.work_queue",
    "WriteAnswer": "meshfold.mesh.node",
    "run_app": "meshfold.mesh.apps.runner",
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(_HOMES.get(name, "meshfold.core.errors")), name)
