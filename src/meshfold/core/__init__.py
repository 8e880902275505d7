"""The local graph: typed routes, events and operators in one process.

Start with `Graph`, `route` and `Schema`. This package works on its own, without a broker, and does not import
the security, consensus or mesh packages.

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

from meshfold_core.access.access import Access as Access
from meshfold_core.access.access import LocalGrant as LocalGrant
from meshfold_core.access.access import Principal as Principal
from meshfold_core.concurrency.iteration import Stream
from meshfold_core.errors import CoreError as CoreError
from meshfold_core.errors import Deadlock as Deadlock
from meshfold_core.errors import DecodeError as DecodeError
from meshfold_core.errors import EffectDenied as EffectDenied
from meshfold_core.errors import EncodeError as EncodeError
from meshfold_core.errors import MeshfoldError as MeshfoldError
from meshfold_core.errors import PayloadGone as PayloadGone
from meshfold_core.errors import QueueFull as QueueFull
from meshfold_core.errors import Rejected as Rejected
from meshfold_core.errors import SchemaMismatch as SchemaMismatch
from meshfold_core.errors import StoreDamaged as StoreDamaged
from meshfold_core.errors import TaintExceeded as TaintExceeded
from meshfold_core.errors import WiringError as WiringError
from meshfold_core.errors import WouldBlock as WouldBlock
from meshfold_core.graph import Graph
from meshfold_core.kernel.columns import Columns as Columns
from meshfold_core.kernel.determinism import LogClock, record, rerun, transcript_of
from meshfold_core.kernel.determinism import Transcript as Transcript
from meshfold_core.kernel.edge import Edge as Edge
from meshfold_core.kernel.edge import Subscription as Subscription
from meshfold_core.kernel.kernel import SeqRange as SeqRange
from meshfold_core.kernel.part import Part as Part
from meshfold_core.kernel.replay import Replayed as Replayed
from meshfold_core.kernel.stream import EventStream as EventStream
from meshfold_core.model.address import Address, escape_token, unescape_token
from meshfold_core.model.clocks import ManualClock, SystemClock
from meshfold_core.model.event import Event, event_document
from meshfold_core.model.ids import event_id, parse_event_id
from meshfold_core.model.keys import FullKey
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.problems import OpenProblem as OpenProblem
from meshfold_core.model.problems import Problems as Problems
from meshfold_core.model.registry import Action, Overflow, Taint
from meshfold_core.model.route import Route, route
from meshfold_core.operators.expressions import Aggregate as Aggregate
from meshfold_core.operators.expressions import (
    Expr,
    count,
    device,
    ema,
    event_labels,
    event_time,
    expression,
    field,
    first,
    greatest,
    if_else,
    increase,
    key,
    last,
    least,
    max_,
    max_by,
    mean,
    min_,
    min_by,
    quantile,
    std,
    struct,
    sum_,
    time_weighted_mean,
    top,
    value,
)
from meshfold_core.operators.key_state import KeyState
from meshfold_core.operators.operator import Operator
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Port as Port
from meshfold_core.operators.stage import Stage as Stage
from meshfold_core.operators.windows import WindowResult
from meshfold_core.schema import Schema
from meshfold_native import EdgeCounters as EdgeCounters
from meshfold_native import EdgeInfo as EdgeInfo
from meshfold_native import InputInfo as InputInfo
from meshfold_native import OperatorInfo as OperatorInfo
from meshfold_native import OutputInfo as OutputInfo
from meshfold_native import ProducerInfo as ProducerInfo
from meshfold_native import StageInfo as StageInfo

if TYPE_CHECKING:
    from meshfold_core.flow.flow import Flow as Flow
    from meshfold_core.flow.mailbox import Mailbox
    from meshfold_core.history.differences import ResultDifference as ResultDifference
    from meshfold_core.history.gap import Gap as Gap
    from meshfold_core.history.history import History
    from meshfold_core.kernel.ephemeral import Ephemeral as Ephemeral
    from meshfold_core.kernel.taint_bounds import TaintBound as TaintBound
    from meshfold_core.kernel.tracing import SpanRecord as SpanRecord
    from meshfold_core.kernel.tracing import Tracing, event_span
    from meshfold_core.links.inlet import Inlet as Inlet
    from meshfold_core.links.inlet import InletReceipt as InletReceipt
    from meshfold_core.links.link import Link, LinkCapabilities
    from meshfold_core.links.links import Links as Links
    from meshfold_core.links.tap import Tap as Tap
    from meshfold_core.middleware import Layer, Middleware
    from meshfold_core.model.failure_policy import Retry
    from meshfold_core.model.lineage import Lineage as Lineage
    from meshfold_core.model.lineage import ParentRange as ParentRange
    from meshfold_core.model.scope import RouteScope as RouteScope
    from meshfold_core.model.scope import logical_routes
    from meshfold_core.operators.checkpoint import restore_checkpoint, save_checkpoint
    from meshfold_core.payloads.lazy import LazyPayloadSource, PayloadPolicy
    from meshfold_core.payloads.payloads import Payloads as Payloads
    from meshfold_core.shapes.join_plan import JoinExplanation as JoinExplanation
    from meshfold_core.shapes.join_plan import JoinInput
    from meshfold_core.shapes.join_plan import JoinPlan as JoinPlan
    from meshfold_core.shapes.shapes import Shapes as Shapes
    from meshfold_core.view import GraphView as GraphView
    from meshfold_core.writes.binding import WriteBinding

__all__ = (
    "Action",
    "Address",
    "Event",
    "Expr",
    "FlowPolicy",
    "FullKey",
    "Graph",
    "History",
    "JoinInput",
    "KeyState",
    "Layer",
    "LazyPayloadSource",
    "Link",
    "LinkCapabilities",
    "LogClock",
    "Mailbox",
    "ManualClock",
    "Middleware",
    "Operator",
    "Overflow",
    "PayloadPolicy",
    "Pipeline",
    "Retry",
    "Route",
    "Schema",
    "Stream",
    "SystemClock",
    "Taint",
    "Tracing",
    "WindowResult",
    "WriteBinding",
    "count",
    "device",
    "ema",
    "escape_token",
    "event_document",
    "event_id",
    "event_labels",
    "event_span",
    "event_time",
    "expression",
    "field",
    "first",
    "greatest",
    "if_else",
    "increase",
    "key",
    "last",
    "least",
    "logical_routes",
    "max_",
    "max_by",
    "mean",
    "min_",
    "min_by",
    "parse_event_id",
    "quantile",
    "record",
    "rerun",
    "restore_checkpoint",
    "route",
    "save_checkpoint",
    "std",
    "struct",
    "sum_",
    "time_weighted_mean",
    "top",
    "transcript_of",
    "unescape_token",
    "value",
)

#: The names that are imported on first use, by module.
_LAZY = {
    "flow.flow": ("Flow",),
    "flow.mailbox": ("Mailbox",),
    "history.differences": ("ResultDifference",),
    "history.gap": ("Gap",),
    "history.history": ("History",),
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
                return globals().setdefault(name, getattr(import_module(f"meshfold_core.{module}"), name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return list(__all__)
