"""The flow policies that were configured for a graph, and how the policy of an edge follows from them."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from meshfold_core.model.policy import FlowPolicy, builtin_policy, resolve

if TYPE_CHECKING:
    from meshfold_core.model.route import Route

__all__ = ("FlowSettings",)


@dataclass(slots=True)
class FlowSettings:
    """The flow policies of a graph: for all edges, for edges from a route, and for edges to a route.

    They apply to edges that are created later.
    """

    default: FlowPolicy | None = None
    sources: Mapping[Route[Any], FlowPolicy] = field(default_factory=dict["Route[Any]", FlowPolicy])
    sinks: Mapping[Route[Any], FlowPolicy] = field(default_factory=dict["Route[Any]", FlowPolicy])

    def policy_of(
        self,
        source: Route[Any],
        sink: Route[Any],
        *,
        edge: FlowPolicy | None = None,
        mailboxes: tuple[FlowPolicy | None, ...] = (),
    ) -> FlowPolicy:
        """Return the policy of an edge.

        Each field has the first value that is set, in this order:
        the edge, the sink, the source, the mailboxes, the graph, the built-in policy.
        """
        configured = (self.sinks.get(sink), self.sources.get(source))
        return resolve([edge, *configured, *mailboxes, self.default, builtin_policy(source)])
