"""The local graph: typed routes, events and operators in one process.

Start with `Graph`, `route` and `Schema`. This package does not import the security, consensus and mesh packages.

>>> celsius = route("kiln-7", "thermal", "celsius", schema=Schema.float())
>>> fahrenheit = route("kiln-7", "thermal", "fahrenheit", schema=Schema.float())
>>> with Graph(name="kiln") as graph:
...     operator = graph.pipe(celsius).map(lambda value: value * 1.8 + 32).into(fahrenheit)
...     event = graph.publish(celsius, 100.0)
...     graph.latest(fahrenheit).value
212.0
"""

from importlib import import_module
from typing import TYPE_CHECKING

from meshfold._native import (
    EdgeCounters,
    EdgeInfo,
    InputInfo,
    OperatorInfo,
    OutputInfo,
    ProducerInfo,
    StageInfo,
)
from meshfold.core.access.access import Access, LocalGrant, Principal
from meshfold.core.errors import (
    CoreError,
    Deadlock,
    DecodeError,
    EffectDenied,
    EncodeError,
    MeshfoldError,
    PayloadGone,
    QueueFull,
    Rejected,
    SchemaMismatch,
    StoreDamaged,
    TaintExceeded,
    WiringError,
    WouldBlock,
)
from meshfold.core.graph import Graph
from meshfold.core.kernel.columns import Columns
from meshfold.core.kernel.determinism import LogClock, Transcript, record, rerun, transcript_of
from meshfold.core.kernel.edge import Edge, Subscription
from meshfold.core.kernel.kernel import SeqRange
from meshfold.core.kernel.part import Part
from meshfold.core.kernel.replay import Replayed
from meshfold.core.kernel.stream import Stream
from meshfold.core.model.address import Address, escape_token, unescape_token
from meshfold.core.model.clocks import ManualClock, SystemClock
from meshfold.core.model.event import Event, event_document
from meshfold.core.model.ids import event_id, parse_event_id
from meshfold.core.model.policy import FlowPolicy
from meshfold.core.model.problems import OpenProblem, Problems
from meshfold.core.model.registry import Action, Overflow, Taint
from meshfold.core.model.route import Route, route
from meshfold.core.operators.expressions import (
    Aggregate,
    Expr,
    count,
    ema,
    event_time,
    expression,
    field,
    first,
    greatest,
    if_else,
    key,
    last,
    least,
    max_,
    mean,
    min_,
    quantile,
    std,
    sum_,
    value,
)
from meshfold.core.operators.operator import Operator
from meshfold.core.operators.pipeline import Pipeline
from meshfold.core.operators.stage import Port as Port
from meshfold.core.operators.stage import Stage as Stage
from meshfold.core.operators.value_stream import ValueStream
from meshfold.core.schema import Schema

if TYPE_CHECKING:
    from meshfold.core.flow.flow import Flow
    from meshfold.core.flow.mailbox import Mailbox, MailboxDescriptor
    from meshfold.core.kernel.ephemeral import Ephemeral
    from meshfold.core.kernel.taint_bounds import TaintBound
    from meshfold.core.kernel.tracing import SpanRecord, Tracing, event_span
    from meshfold.core.links.inlet import Inlet, InletReceipt
    from meshfold.core.links.link import Link, LinkCapabilities
    from meshfold.core.links.links import Links
    from meshfold.core.links.tap import Tap
    from meshfold.core.middleware import Layer, Middleware
    from meshfold.core.model.failure_policy import Retry
    from meshfold.core.model.lineage import Lineage, ParentRange
    from meshfold.core.model.scope import RouteScope, logical_routes
    from meshfold.core.operators.checkpoint import restore_checkpoint, save_checkpoint
    from meshfold.core.payloads.lazy import LazyPayloadSource, PayloadPolicy
    from meshfold.core.payloads.payloads import Payloads
    from meshfold.core.shapes.join_plan import JoinExplanation, JoinInput, JoinPlan
    from meshfold.core.shapes.shapes import Shapes
    from meshfold.core.view import GraphView
    from meshfold.core.writes.binding import WriteBinding

__all__ = (
    "Access",
    "Action",
    "Address",
    "Aggregate",
    "Columns",
    "CoreError",
    "Deadlock",
    "DecodeError",
    "Edge",
    "EdgeCounters",
    "EdgeInfo",
    "EffectDenied",
    "EncodeError",
    "Ephemeral",
    "Event",
    "Expr",
    "Flow",
    "FlowPolicy",
    "Graph",
    "GraphView",
    "Inlet",
    "InletReceipt",
    "InputInfo",
    "JoinExplanation",
    "JoinInput",
    "JoinPlan",
    "Layer",
    "LazyPayloadSource",
    "Lineage",
    "Link",
    "LinkCapabilities",
    "Links",
    "LocalGrant",
    "LogClock",
    "Mailbox",
    "MailboxDescriptor",
    "ManualClock",
    "MeshfoldError",
    "Middleware",
    "OpenProblem",
    "Operator",
    "OperatorInfo",
    "OutputInfo",
    "Overflow",
    "ParentRange",
    "Part",
    "PayloadGone",
    "PayloadPolicy",
    "Payloads",
    "Pipeline",
    "Principal",
    "Problems",
    "ProducerInfo",
    "QueueFull",
    "Rejected",
    "Replayed",
    "Retry",
    "Route",
    "RouteScope",
    "Schema",
    "SchemaMismatch",
    "SeqRange",
    "Shapes",
    "SpanRecord",
    "StageInfo",
    "StoreDamaged",
    "Stream",
    "Subscription",
    "SystemClock",
    "Taint",
    "TaintBound",
    "TaintExceeded",
    "Tap",
    "Tracing",
    "Transcript",
    "ValueStream",
    "WiringError",
    "WouldBlock",
    "WriteBinding",
    "count",
    "ema",
    "escape_token",
    "event_document",
    "event_id",
    "event_span",
    "event_time",
    "expression",
    "field",
    "first",
    "greatest",
    "if_else",
    "key",
    "last",
    "least",
    "logical_routes",
    "max_",
    "mean",
    "min_",
    "parse_event_id",
    "quantile",
    "record",
    "rerun",
    "restore_checkpoint",
    "route",
    "save_checkpoint",
    "std",
    "sum_",
    "transcript_of",
    "unescape_token",
    "value",
)

#: The names that are imported on first use, by module.
_LAZY = {
    "flow.flow": ("Flow",),
    "flow.mailbox": ("Mailbox", "MailboxDescriptor"),
    "kernel.ephemeral": ("Ephemeral",),
    "kernel.taint_bounds": ("TaintBound",),
    "kernel.tracing": ("SpanRecord", "Tracing", "event_span"),
    "links.inlet": ("Inlet", "InletReceipt"),
    "links.link": ("Link", "LinkCapabilities"),
    "links.links": ("Links",),
    "links.tap": ("Tap",),
    "middleware": ("Layer", "Middleware"),
    "model.failure_policy": ("Retry",),
    "model.lineage": ("Lineage", "ParentRange"),
    "model.scope": ("RouteScope", "logical_routes"),
    "operators.checkpoint": ("restore_checkpoint", "save_checkpoint"),
    "payloads.lazy": ("LazyPayloadSource", "PayloadPolicy"),
    "payloads.payloads": ("Payloads",),
    "shapes.join_plan": ("JoinExplanation", "JoinInput", "JoinPlan"),
    "shapes.shapes": ("Shapes",),
    "view": ("GraphView",),
    "writes.binding": ("WriteBinding",),
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        for module, names in _LAZY.items():
            if name in names:
                return globals().setdefault(name, getattr(import_module(f"{__name__}.{module}"), name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return list(__all__)
