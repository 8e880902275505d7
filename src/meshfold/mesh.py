"""Connects the graphs of several processes over a NATS broker.

Start with `Node`, which publishes and consumes routes across the mesh. The names in this module are imported
on first use, so that a command loads only what it needs.
"""

# Importing `typing` would take most of the time before the command line handles Ctrl-C.
TYPE_CHECKING: bool = False  # without the annotation, Jedi ignores the imports below
if TYPE_CHECKING:
    from typing import Any

    from meshfold_core.errors import ConfigError as ConfigError
    from meshfold_core.errors import MeshError as MeshError
    from meshfold_core.errors import TooLarge as TooLarge
    from meshfold_core.errors import TransportClosed as TransportClosed
    from meshfold_core.errors import TransportTimeout as TransportTimeout
    from meshfold_mesh.base.reply import Reply as Reply
    from meshfold_mesh.consumers.consumer import Consumer
    from meshfold_mesh.consumers.consumer import TaskStatus as TaskStatus
    from meshfold_mesh.consumers.pipelines.join import MeshJoinPlan as MeshJoinPlan
    from meshfold_mesh.consumers.queues.consumer import QueueConsumer as QueueConsumer
    from meshfold_mesh.consumers.queues.delay import not_before
    from meshfold_mesh.consumers.queues.fetching import FetchedJob as FetchedJob
    from meshfold_mesh.consumers.queues.job import Job
    from meshfold_mesh.consumers.queues.settlements import Settlement as Settlement
    from meshfold_mesh.consumers.queues.work_queue import WorkQueue
    from meshfold_mesh.durable.subscriptions.follower import StreamBatch as StreamBatch
    from meshfold_mesh.live import Bridge as Bridge
    from meshfold_mesh.live import Publisher
    from meshfold_mesh.live import Subscriber as Subscriber
    from meshfold_mesh.member.context import Context
    from meshfold_mesh.node import Member as Member
    from meshfold_mesh.node import Node
    from meshfold_mesh.node.admin import NodeAdmin as NodeAdmin
    from meshfold_mesh.node.diagnostics import NodeDiagnostics as NodeDiagnostics
    from meshfold_mesh.node.history import Exported as Exported
    from meshfold_mesh.node.local_mesh import LocalMesh
    from meshfold_mesh.node.node_bridge import NodeBridge as NodeBridge
    from meshfold_mesh.node.node_tokens import NodeTokens as NodeTokens
    from meshfold_mesh.node.placement import NodePlacement
    from meshfold_mesh.node.processing.handler import Handler as Handler
    from meshfold_mesh.node.tokens.principal import TokenPrincipal as TokenPrincipal
    from meshfold_mesh.protocol.event_search import Effect as Effect
    from meshfold_mesh.protocol.event_search import FoundLineage as FoundLineage
    from meshfold_mesh.protocol.flow_totals import FlowAudit as FlowAudit
    from meshfold_mesh.protocol.lineage import Cause as Cause
    from meshfold_mesh.protocol.problem import Problem as Problem
    from meshfold_mesh.protocol.queues import QueueSnapshot as QueueSnapshot
    from meshfold_mesh.protocol.report import Report as Report
    from meshfold_mesh.protocol.tokens import TokenInfo as TokenInfo
    from meshfold_mesh.rpc.call_route import CallRoute as CallRoute
    from meshfold_mesh.rpc.call_route import call
    from meshfold_mesh.rpc.control_log import NodeLog as NodeLog
    from meshfold_mesh.rpc.election import Election as Election
    from meshfold_mesh.rpc.write_client import WriteResponse as WriteResponse

__all__ = (
    "Consumer",
    "Context",
    "Job",
    "LocalMesh",
    "Node",
    "NodePlacement",
    "Publisher",
    "WorkQueue",
    "call",
    "not_before",
)

_HOMES = {
    "Bridge": "meshfold_mesh.live",
    "CallRoute": "meshfold_mesh.rpc.call_route",
    "call": "meshfold_mesh.rpc.call_route",
    "Cause": "meshfold_mesh.protocol.lineage",
    "Context": "meshfold_mesh.member.context",
    "Effect": "meshfold_mesh.protocol.event_search",
    "Election": "meshfold_mesh.rpc.election",
    "Exported": "meshfold_mesh.node.history",
    "FetchedJob": "meshfold_mesh.consumers.queues.fetching",
    "StreamBatch": "meshfold_mesh.durable.subscriptions.follower",
    "NodeTokens": "meshfold_mesh.node.node_tokens",
    "TokenPrincipal": "meshfold_mesh.node.tokens.principal",
    "TokenInfo": "meshfold_mesh.protocol.tokens",
    "FlowAudit": "meshfold_mesh.protocol.flow_totals",
    "FoundLineage": "meshfold_mesh.protocol.event_search",
    "Handler": "meshfold_mesh.node.processing.handler",
    "Job": "meshfold_mesh.consumers.queues.job",
    "LocalMesh": "meshfold_mesh.node.local_mesh",
    "Member": "meshfold_mesh.node",
    "MeshJoinPlan": "meshfold_mesh.consumers.pipelines.join",
    "Node": "meshfold_mesh.node",
    "QueueConsumer": "meshfold_mesh.consumers.queues.consumer",
    "QueueSnapshot": "meshfold_mesh.protocol.queues",
    "NodeLog": "meshfold_mesh.rpc.control_log",
    "NodePlacement": "meshfold_mesh.node.placement",
    "Publisher": "meshfold_mesh.live",
    "Subscriber": "meshfold_mesh.live",
    "NodeBridge": "meshfold_mesh.node.node_bridge",
    "NodeAdmin": "meshfold_mesh.node.admin",
    "NodeDiagnostics": "meshfold_mesh.node.diagnostics",
    "Problem": "meshfold_mesh.protocol.problem",
    "Report": "meshfold_mesh.protocol.report",
    "Reply": "meshfold_mesh.base.reply",
    "Settlement": "meshfold_mesh.consumers.queues.settlements",
    "TaskStatus": "meshfold_mesh.consumers.consumer",
    "Consumer": "meshfold_mesh.consumers.consumer",
    "WorkQueue": "meshfold_mesh.consumers.queues.work_queue",
    "not_before": "meshfold_mesh.consumers.queues.delay",
    "WriteResponse": "meshfold_mesh.rpc.write_client",
    **dict.fromkeys(
        ("ConfigError", "MeshError", "TooLarge", "TransportClosed", "TransportTimeout"),
        "meshfold_core.errors",
    ),
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    from meshfold_core.imports import without_collections

    with without_collections():
        return getattr(import_module(_HOMES[name]), name)
