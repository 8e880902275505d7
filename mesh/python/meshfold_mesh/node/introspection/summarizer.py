"""Keeps the `NodeSummary` of a node at the low reporting rate up to date.

A problem that a component reports changes it at once. One that follows from a measurement, such as a disk
that is nearly full, changes it within `LOW_RATE_S`.
"""

import asyncio
import os
import zlib

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.model.problems import Problems
from meshfold_mesh.member.reporting_rate import LOW_RATE_S
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.node.introspection.reporter import Reporter
from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime
from meshfold_mesh.protocol.field_types import as_version_text
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.problem import ProblemKind
from meshfold_mesh.protocol.report import ReportQuery
from meshfold_mesh.protocol.summary import NodeSummary
from meshfold_native import VERSION

__all__ = ("Summarizer",)

#: A heartbeat that arrives disproves these.
_OF_CONNECTION = (ProblemKind.BROKER, ProblemKind.PROGRESS)


class Summarizer:
    """The summary of one node.

    :param problems: those of its components
    """

    def __init__(
        self, me: ThisNode, problems: Problems, reporter: Reporter, consumers: ConsumerRuntime
    ) -> None:
        self._me = me
        self._sources = problems, me.graph.problems
        self._reporter = reporter
        self._consumers = consumers
        #: the problems of the last check that no component has reported
        self._measured: set[str] = set()
        self._due = asyncio.Event()
        self._identity = me.graph.incarnation.hex(), os.getpid()
        self._versions = VERSION, as_version_text(me.context.app), as_version_text(me.context.app_version)

    def start(self, scope: Scope) -> None:
        """Check the measurements from now on, while the rate is low."""
        self._me.reporting.listeners.append(self._due.set)
        self._due.set()
        scope.spawn("checking its own health", self._run(scope))

    async def _run(self, scope: Scope) -> None:
        while True:
            await wait_for_event(self._due, LOW_RATE_S)
            self._due.clear()
            if self._me.reporting.is_low:
                await scope.attempt("checking its own health", self._measure)

    async def _measure(self) -> None:
        me = self._me
        report = await self._reporter.report(me.identity, ReportQuery(elections=False))
        reported = self._open()
        self._measured = {
            f"{problem.kind} {problem.subject}"
            for problem in findings({me.name: report})
            if problem.kind not in _OF_CONNECTION and problem.subject not in reported
        }

    def _open(self) -> set[str]:
        return {problem.subject for source in self._sources for problem in source.open()}

    def summary(self) -> NodeSummary:
        """Return the summary. This is cheap enough for each `HEARTBEAT_S`."""
        problems = self._open() | self._measured
        return NodeSummary(
            *self._identity,
            self._reporter.server,
            *self._versions,
            self._reporter.revision,
            problems_digest=1 + zlib.crc32(repr(sorted(problems)).encode()) if problems else 0,
            has_consumers=self._consumers.is_used,
        )
