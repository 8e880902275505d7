"""`Diagnostics`: the problems, exceptions, spans and audit log that a running node collects."""

from __future__ import annotations

from meshfold_core.concurrency.exception_log import ExceptionLog
from meshfold_core.model.problems import Problems
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.telemetry import Recorder, TelemetrySettings

__all__ = ("Diagnostics",)


class Diagnostics:
    """Where the parts of a node leave what an operator may want to know. Most parts take only one of them."""

    def __init__(self, me: ThisNode, directory: Directory, telemetry: TelemetrySettings) -> None:
        #: spans and latencies
        self.recorder = Recorder(me.graph, telemetry, node=me.name, mesh=me.context.mesh)
        self.audit = AuditLog(me.keys, me.clock)
        self.refusals = Refusals(me.name, directory, self.audit, self.recorder)
        #: those of the parts of the node. The application has its own, in the graph
        self.problems = Problems(me.name)
        self.exceptions = ExceptionLog()
