"""A connection whose queue is an operator, so that a consumer's checkpoints include its events."""

import sys
from typing import TYPE_CHECKING, Any

from meshfold_core.model.policy import CREDIT_CLASSES, FlowPolicy
from meshfold_core.model.registry import Overflow
from meshfold_core.operators.engine_spec import EngineSpec
from meshfold_core.operators.operator import Installed, Operator, install
from meshfold_core.operators.stage import Stage

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.route import Route

__all__ = ("saved_connection",)


def saved_connection(graph: Kernel, source: Route[Any], sink: Route[Any], flow: FlowPolicy) -> Operator:
    """Connect two ports, with the window and the overflow rule of a policy."""
    window = CREDIT_CLASSES[flow.credit_class or "default"]
    overflow = flow.overflow or Overflow.BLOCK
    if flow.backpressure == "isolate" and overflow in (Overflow.BLOCK, Overflow.REJECT):
        overflow = Overflow.DROP_NEWEST
    config = {
        "capacity": window.envelopes,
        "bytes_max": window.payload_bytes or sys.maxsize,
        "overflow": overflow,
    }
    plan = EngineSpec()
    plan.inputs.append({"route": plan.place(source)})
    plan.add(Stage("connection", config, sides={"out": sink}))
    spec = plan.finish(f"{source.text} -> {sink.text}", "connect", None)
    return Operator(graph, install(graph, Installed(spec, tuple(plan.routes), [], None)))
