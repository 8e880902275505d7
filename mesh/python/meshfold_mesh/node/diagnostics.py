"""`NodeDiagnostics`, the object behind `node.diagnostics`."""

from typing import TYPE_CHECKING, Any

from meshfold_core.model.arguments import check_choice
from meshfold_core.model.route import Route
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.member.directory import Member
from meshfold_mesh.node.lifecycle import NodeLifecycle
from meshfold_mesh.protocol.event_search import Effect, FoundLineage
from meshfold_mesh.protocol.flow_totals import FlowAudit
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.protocol.report import HEALTH, Report
from meshfold_mesh.protocol.route_rows import SECTIONS

if TYPE_CHECKING:
    from meshfold_mesh.node.introspection.inspector import Inspector

__all__ = ("NodeDiagnostics",)


class NodeDiagnostics:
    """Inspects a node and its mesh without changing them. Get it from `node.diagnostics`.

    Results contain only what the grants of the node allow it to see. Every method raises `WiringError` if the
    node is not connected.
    """

    def __init__(self, lifecycle: NodeLifecycle) -> None:
        self._lifecycle = lifecycle

    def report(self, *sections: str) -> Reply[Report]:
        """Return the status of this node, on which its health endpoints and metrics are based.

        The report is built locally, so it is also available while the node is offline.

        :param sections: the tables to include in `Report.rows`: any of `routes`, `flow`, `queues`, `bridges`
            and `outboxes`. On the leading voter, `health` adds the problems and consumers of the whole mesh
            as `voter.health`, and waits up to four seconds for the other nodes
        :raises WiringError: if a section is unknown
        """
        for section in sections:
            check_choice("section", section, (*SECTIONS, HEALTH))
        return self._lifecycle.reply(self._lifecycle.running().reporter.own(sections))

    def members(self) -> list[Member]:
        """Return the members whose heartbeats this node receives, sorted by name.

        An ordinary node receives heartbeats only from the voters and from its contacts, whereas a voter
        receives them from all members. `meshfold node ls` therefore gets the complete list from a voter.
        """
        return self._lifecycle.running().trust.directory.members()

    def why(self, event_id: str, *, offset: int = 0) -> Reply[Cause]:
        """Return the lineage of an event: the tree of its causes, across all nodes and linked sites.

        Events of durable routes are read from the store, so their producers may be offline. Other events are
        known only while a running node retains them. If `known` is false, `missing` says why the store does
        not have the event, and `silent` lists the nodes that did not respond. An event with `reported_by`
        is unverified: that node described it, but is not known to have produced it.

        :param offset: for a stored event, the number of direct causes to skip on each route. One call
            returns up to 64 for each route
        :raises WiringError: if `event_id` is not a valid event id, or `offset` is negative
        """
        return self._lifecycle.reply(self.inspector.why(event_id, offset))

    def effects(self, event_id: str) -> Reply[Effect]:
        """Return the tree of events that an event has caused on the nodes of this site.

        The tree has at most 256 events, and only those that running nodes retain in memory. The store is not
        searched, so an empty tree does not prove that the event had no effect.

        :raises WiringError: if `event_id` is not a valid event id
        """
        from meshfold_mesh.node.introspection.mesh_search import MeshSearch

        return self._lifecycle.reply(MeshSearch(self.inspector).effects(event_id))

    def find_lineage(
        self,
        *,
        route: Route[Any] | str | None = None,
        trace: bytes | str | None = None,
        correlation: str | None = None,
        limit: int = 20,
    ) -> Reply[FoundLineage]:
        """Return the newest events that match all of the given filters, each with its lineage as from `why`.

        Every node searches the events that it retains, on the routes that this node may read. If `route` is
        the only filter, its events at the broker are searched too, so their producers may be offline. With
        placeholders, that needs permission for all matches. `silent` in the result lists the nodes that did
        not respond, and the store if it could not be read.

        :param trace: a trace id, as 16 bytes or 32 hexadecimal digits
        :param limit: the maximum number of events, from 1 to 256
        :raises WiringError: if no filter is passed, or if the route, the trace id or the limit is invalid
        """
        from meshfold_core.kernel.lineage_search import EventFilter
        from meshfold_mesh.node.introspection.mesh_search import MeshSearch

        wanted = EventFilter.of(route, trace, correlation)
        return self._lifecycle.reply(MeshSearch(self.inspector).lineage(wanted, limit))

    def audit_flow(self, *, values: bool = False) -> Reply[FlowAudit]:
        """Account for the events of every route at every other node that reads it.

        If no event was lost silently, each row satisfies
        `offered = delivered + dropped + dead_letters + pending`.

        :param values: also return the latest value of each route that this node may decrypt, as a short
            string in `latest`
        """
        return self._lifecycle.reply(self.inspector.audit_flow(values=values))

    # Internal API for the command line and the console, which the reference omits

    @property
    def inspector(self) -> Inspector:
        """The client that collects reports and tables from other nodes."""
        return self._lifecycle.running().inspector

    @property
    def transport(self) -> Any:
        """The connection to the broker."""
        return self._lifecycle.running().connection.transport
