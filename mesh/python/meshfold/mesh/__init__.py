"""Routes between nodes over a NATS broker.

Names are imported on first use, so that a command imports only what it needs.
"""

from __future__ import annotations

# Importing `typing` would take most of the time before the command line handles Ctrl-C.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshfold.core.errors import ConfigError as ConfigError
    from meshfold.core.errors import MeshError as MeshError
    from meshfold.core.errors import TooLarge as TooLarge
    from meshfold.core.errors import TransportClosed as TransportClosed
    from meshfold.core.errors import TransportTimeout as TransportTimeout
    from meshfold.mesh.base.reply import Reply as Reply
    from meshfold.mesh.consumers.consumer import Consumer
    from meshfold.mesh.consumers.consumer import TaskStatus as TaskStatus
    from meshfold.mesh.consumers.pipelines.join import MeshJoinPlan as MeshJoinPlan
    from meshfold.mesh.consumers.queues.consumer import QueueConsumer as QueueConsumer
    from meshfold.mesh.consumers.queues.delay import not_before
    from meshfold.mesh.consumers.queues.job import Job
    from meshfold.mesh.consumers.queues.settlements import Settlement as Settlement
    from meshfold.mesh.consumers.queues.work_queue import WorkQueue
    from meshfold.mesh.live import Bridge
    from meshfold.mesh.member.context import Context
    from meshfold.mesh.node import Member as Member
    from meshfold.mesh.node import Node
    from meshfold.mesh.node import WriteAnswer as WriteAnswer
    from meshfold.mesh.node.handling import Handler as Handler
    from meshfold.mesh.node.local import LocalMesh
    from meshfold.mesh.node.placement import NodePlacement
    from meshfold.mesh.node.reading_history import Exported as Exported
    from meshfold.mesh.protocol.event_search import Effect as Effect
    from meshfold.mesh.protocol.event_search import FoundLineage as FoundLineage
    from meshfold.mesh.protocol.flow_totals import FlowAudit as FlowAudit
    from meshfold.mesh.protocol.lineage import Cause as Cause
    from meshfold.mesh.protocol.problem import Problem as Problem
    from meshfold.mesh.protocol.queues import QueueSnapshot as QueueSnapshot
    from meshfold.mesh.protocol.report import Report as Report
    from meshfold.mesh.rpc.call_route import CallRoute as CallRoute
    from meshfold.mesh.rpc.call_route import call
    from meshfold.mesh.rpc.control_log import NodeLog as NodeLog
    from meshfold.mesh.rpc.election import Election as Election

__all__ = (
    "Bridge",
    "Consumer",
    "Context",
    "Job",
    "LocalMesh",
    "Node",
    "NodePlacement",
    "WorkQueue",
    "call",
    "not_before",
)

_HOMES = {
    "Bridge": "meshfold.mesh.live",
    "CallRoute": "meshfold.mesh.rpc.call_route",
    "call": "meshfold.mesh.rpc.call_route",
    "Cause": "meshfold.mesh.protocol.lineage",
    "Context": "meshfold.mesh.member.context",
    "Effect": "meshfold.mesh.protocol.event_search",
    "Election": "meshfold.mesh.rpc.election",
    "Exported": "meshfold.mesh.node.reading_history",
    "FlowAudit": "meshfold.mesh.protocol.flow_totals",
    "FoundLineage": "meshfold.mesh.protocol.event_search",
    "Handler": "meshfold.mesh.node.handling",
    "Job": "meshfold.mesh.consumers.queues.job",
    "LocalMesh": "meshfold.mesh.node.local",
    "Member": "meshfold.mesh.node",
    "MeshJoinPlan": "meshfold.mesh.consumers.pipelines.join",
    "Node": "meshfold.mesh.node",
    "QueueConsumer": "meshfold.mesh.consumers.queues.consumer",
    "QueueSnapshot": "meshfold.mesh.protocol.queues",
    "NodeLog": "meshfold.mesh.rpc.control_log",
    "NodePlacement": "meshfold.mesh.node.placement",
    "Problem": "meshfold.mesh.protocol.problem",
    "Report": "meshfold.mesh.protocol.report",
    "Reply": "meshfold.mesh.base.reply",
    "Settlement": "meshfold.mesh.consumers.queues.settlements",
    "TaskStatus": "meshfold.mesh.consumers.consumer",
    "Consumer": "meshfold.mesh.consumers.consumer",
    "WorkQueue": "meshfold.mesh.consumers.queues.work_queue",
    "not_before": "meshfold.mesh.consumers.queues.delay",
    "WriteAnswer": "meshfold.mesh.node",
    **dict.fromkeys(
        ("ConfigError", "MeshError", "TooLarge", "TransportClosed", "TransportTimeout"),
        "meshfold.core.errors",
    ),
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(_HOMES[name]), name)
