"""The audit of one route: who has written and read it, and how it was changed."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from meshfold_core.access.access import AuditEntry
from meshfold_core.access.authorizer import OwnerAuthorizer
from meshfold_core.kernel.taint_bounds import TaintBound, taint_bound
from meshfold_core.model.route import Route
from meshfold_core.query.direct import ask
from meshfold_core.query.rows import WriterRow
from meshfold_native import EdgeInfo, declare, edges, kept

if TYPE_CHECKING:
    from meshfold_core.features import Features

__all__ = ("RouteAudit", "audit_of")


@dataclass(frozen=True, slots=True)
class RouteAudit:
    """The writers, readers, write bindings, taints, repairs and audit entries of a route.

    :param requests: the request routes of its write bindings
    :param repairs: (event id, note) of each repaired event that is retained
    :param entries: its entries in the audit log, oldest first
    """

    route: str
    writers: tuple[WriterRow, ...]
    readers: tuple[EdgeInfo, ...]
    requests: tuple[str, ...]
    taints: TaintBound
    repairs: tuple[tuple[str, str], ...]
    entries: tuple[AuditEntry, ...]


def audit_of(features: Features, r: Route[Any]) -> RouteAudit:
    """Return the audit of a route; see `Graph.route_audit`."""
    declare(features.kernel, r)
    rows = ask(features, OwnerAuthorizer(), "writers", 1000, "", {"route": r.address}).rows
    bindings = [shadow.binding for shadow in features.writes.shadows()]
    return RouteAudit(
        r.text,
        tuple(row for row in rows if isinstance(row, WriterRow)),
        tuple(edge for edge in edges(features.kernel) if edge.route == r),
        tuple(
            binding.request.text
            for binding in bindings
            if r in (binding.request, binding.desired, binding.reported, binding.effective, binding.ack)
        ),
        taint_bound(features.kernel, r),
        tuple(
            (event.id, guard)
            for event in kept(features.kernel, r)
            for guard in event.guards
            if guard.startswith("repaired ")
        ),
        tuple(entry for entry in features.access.entries() if entry.address == r.addr),
    )
