"""The problems, exceptions, spans and audit log that a running node collects."""

from meshfold_core.concurrency.exception_log import ExceptionLog
from meshfold_core.model.problems import Problems
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.producer_faults import ProducerFaults
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.telemetry import Recorder, TelemetrySettings

__all__ = ("Diagnostics",)


class Diagnostics:
    """Where a node's components record information for operators. Most need only one of the attributes."""

    def __init__(self, me: ThisNode, directory: Directory, telemetry: TelemetrySettings) -> None:
        #: spans and latencies
        self.recorder = Recorder(me.graph, telemetry, node=me.name, mesh=me.context.mesh)
        self.audit = AuditLog(me.name, me.clock)
        self.producers = ProducerFaults(me.name, directory, me.clock)
        self.refusals = Refusals(me.name, directory, self.audit, self.recorder, self.producers)
        #: the problems of the node's components. The application has its own, in the graph
        self.problems = Problems(me.name, log=not me.quiet)
        self.exceptions = ExceptionLog()
