"""Creates the components that answer questions about a node."""

from meshfold_mesh.durable.lazy_log import LazyLog
from meshfold_mesh.node.assembly.base import BaseParts
from meshfold_mesh.node.assembly.presence import Presence
from meshfold_mesh.node.introspection.event_search import answer_event_search
from meshfold_mesh.node.introspection.graph_queries import answer_graph_queries
from meshfold_mesh.node.introspection.inspector import Inspector
from meshfold_mesh.node.introspection.lineage_resolver import LineageResolver
from meshfold_mesh.node.introspection.queries import NodeQueries
from meshfold_mesh.node.introspection.reporter import Reporter
from meshfold_mesh.node.introspection.route_tables import RouteTables
from meshfold_mesh.node.introspection.summarizer import Summarizer
from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime
from meshfold_mesh.node.revisions import Revisions
from meshfold_mesh.protocol.report import REPORT
from meshfold_mesh.protocol.route_rows import ROWS
from meshfold_mesh.voter.voter_role import VoterRole

__all__ = ("Introspection",)


class Introspection:
    """It serves its queries from its creation on."""

    def __init__(
        self,
        base: BaseParts,
        presence: Presence,
        voter: VoterRole,
        store: LazyLog,
        consumer_runtime: ConsumerRuntime,
    ) -> None:
        me = base.me
        trust = base.trust
        diagnostics = base.diagnostics
        responder = base.responder
        bridges = base.bridges
        receiver = presence.receiver
        tables = RouteTables(
            me=me,
            trust=trust,
            recorder=diagnostics.recorder,
            bridges=bridges,
            receiver=receiver,
            consumer_runtime=consumer_runtime,
            outboxes=store.outbox_rows,
        )
        self.reporter = Reporter(
            me=me,
            trust=trust,
            opener=base.sealing.opener,
            connection=base.connection,
            diagnostics=diagnostics,
            tables=tables,
            bridges=bridges,
            heartbeats=presence.heartbeats,
            receiver=receiver,
            clock_check=presence.clock_check,
            voter=voter,
            consumer_runtime=consumer_runtime,
            requester=base.requester,
            scope=base.stages.services,
        )
        self.summarizer = Summarizer(me, diagnostics.problems, self.reporter, consumer_runtime)
        presence.heartbeats.summarize = self.summarizer.summary
        responder.serve(REPORT, self.reporter.respond)
        responder.serve(ROWS, tables.page)
        self.revisions = Revisions(me, trust, responder, self.reporter, store)
        lineage = LineageResolver(
            me, trust.directory, base.requester, presence.discovery, consumer_runtime, trust.book
        )
        self.queries = NodeQueries(me, trust, diagnostics, responder, consumer_runtime, lineage)
        self.inspector = Inspector(
            me=me,
            trust=trust,
            connection=base.connection,
            requester=base.requester,
            responder=responder,
            discovery=presence.discovery,
            clock_check=presence.clock_check,
            lineage=lineage,
            store=store,
        )
        answer_graph_queries(me, trust, responder, consumer_runtime.graph)
        answer_event_search(me, trust, responder, consumer_runtime)
