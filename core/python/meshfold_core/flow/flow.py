"""The `graph.flow` API: flow policies, credit, retention and taint bounds."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from meshfold_core.durations import Duration, to_seconds
from meshfold_core.flow import credit
from meshfold_core.flow.connections import policy_between
from meshfold_core.flow.mailbox import installed_mailboxes, mailbox_note, remove_mailbox, snapshot_of
from meshfold_core.kernel.edge import Edge
from meshfold_core.kernel.ephemeral import make_ephemeral
from meshfold_core.kernel.taint_bounds import bound_taints, taint_bound
from meshfold_native import (
    EdgeInfo,
    declare,
    edges,
    keys_evicted,
    mailbox_of,
    published,
    retain,
    room_for,
    route_of,
)

if TYPE_CHECKING:
    from meshfold_core.flow.credit import CreditInfo, EdgeDescription, FlowSnapshot
    from meshfold_core.flow.mailbox import Mailbox, MailboxSnapshot
    from meshfold_core.flow.settings import FlowSettings
    from meshfold_core.kernel.ephemeral import Ephemeral
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.kernel.taint_bounds import TaintBound
    from meshfold_core.model.policy import FlowPolicy
    from meshfold_core.model.registry import Taint
    from meshfold_core.model.route import Route
    from meshfold_core.schema import Schema

__all__ = ("Flow",)


class Flow:
    """Flow policies, credit, retention and limits of a graph's routes and edges.

    Available as `graph.flow`.
    """

    def __init__(self, graph: Kernel, settings: FlowSettings) -> None:
        self._graph = graph
        self._settings = settings

    @property
    def settings(self) -> FlowSettings:
        """The policies that were configured."""
        return self._settings

    def configure(
        self, policy: FlowPolicy, *, source: Route[Any] | None = None, sink: Route[Any] | None = None
    ) -> None:
        """Set the flow policy for future edges: all edges, those from `source`, or those to `sink`.

        A sink's policy takes precedence over a source's, and both take precedence over the default for all
        edges.
        """
        if source is not None:
            self._settings.sources = {**self._settings.sources, source: policy}
        if sink is not None:
            self._settings.sinks = {**self._settings.sinks, sink: policy}
        if source is None and sink is None:
            self._settings.default = policy

    def policy(
        self,
        source: Route[Any] | Mailbox[Any],
        sink: Route[Any] | Mailbox[Any],
        edge: FlowPolicy | None = None,
    ) -> FlowPolicy:
        """Return the policy that `graph.connect(source, sink, flow=edge)` would give its edge."""
        return policy_between(self._settings, source, sink, edge)

    def edges(self) -> list[EdgeInfo]:
        """Return every observer, stream, connection, tap and operator input, with its counters.

        The edges are listed in the order in which they were attached.
        """
        return edges(self._graph)

    def describe(self, edge: Edge | int) -> EdgeDescription:
        """Return an edge with its credit and the flow policy that the engine uses for it.

        :raises WiringError: if the edge does not exist
        """
        return credit.describe_edge(self._graph, edge if isinstance(edge, int) else edge.number)

    def credit(self) -> list[CreditInfo]:
        """Return the credit of everything that has a credit window.

        This covers the streams, queued observers, taps, mailboxes and queued connections of this graph, the
        remote readers that limit a route, and event-time windows.
        """
        return credit.credit_of_graph(self._graph)

    def room(self, r: Route[Any]) -> int:
        """Return how many events can be published on a route now without waiting."""
        return room_for(self._graph, r)

    def snapshot(self, r: Route[Any]) -> FlowSnapshot:
        """Return the current backpressure of a route: free capacity, blocked producers, drops and depth."""
        return credit.flow_snapshot(self._graph, self._settings, r)

    def mailboxes(self) -> list[str]:
        """Return the names of the installed mailboxes, sorted."""
        return sorted(installed_mailboxes(self._graph))

    def mailbox(self, name: str) -> MailboxSnapshot:
        """Return the current state of a mailbox: its entries, consumers and losses.

        :raises WiringError: if no mailbox has this name
        """
        number, note = mailbox_note(self._graph, name)
        return snapshot_of(self._graph, name, note.config, mailbox_of(self._graph, number))

    def remove_mailbox(self, name: str) -> None:
        """Remove a mailbox by its name, like `Mailbox.close`. Waiting entries are counted as `closed`.

        :raises WiringError: if no mailbox has this name
        """
        remove_mailbox(self._graph, name)

    def published(self, r: Route[Any]) -> int:
        """Return the number of events that this graph has published on a route.

        This is also the last sequence number.
        """
        return published(self._graph, r)

    def retain(
        self,
        r: Route[Any],
        *,
        history: int = 8,
        max_bytes: int | None = None,
        max_age: Duration | None = None,
    ) -> None:
        """Set how much a route retains in memory.

        In addition, a route retains the newest event of each of the 16,384 most recently published keys. The
        payloads of those events have a separate limit of `max_bytes`, capped at 64 MiB.

        :param history: the maximum number of events. 0 retains none
        :param max_bytes: the maximum total payload size. The default is 128 MiB
        :param max_age: the maximum age of an event. None means no limit
        """
        max_age = None if max_age is None else to_seconds(max_age, "max_age")
        retain(self._graph, r, history, max_bytes, None if max_age is None else int(max_age * 1e9))

    def keys_evicted(self, r: Route[Any]) -> int:
        """Return how often a route evicted the newest event of a key,
        because it had too many keys or bytes.
        """
        return keys_evicted(self._graph, r)

    def route(self, tag: bytes) -> Route[Any] | None:
        """Return the route with this 8-byte tag. None if the graph does not know it."""
        return route_of(self._graph, tag)

    def declare(self, r: Route[Any]) -> None:
        """Add a route to the graph without publishing on it. Listings and manifests contain it from now on.

        :raises SchemaMismatch: if the graph has the route with another schema
        """
        declare(self._graph, r)

    def bound_taints(self, r: Route[Any], taints: Iterable[Taint | str]) -> None:
        """Declare which taints the events of a route may have.

        Taints that denote a perfect value are always allowed.

        From now on, an event with another taint is rejected before it gets a sequence number: `publish`
        raises TaintExceeded, an operator or connection counts a failure, and a batch from another node is
        rejected as a whole. A bound can only be extended.

        :param taints: the allowed taints; empty: none
        :raises WiringError: for an unknown taint
        :raises TaintExceeded: if the new bound excludes taints that were declared before or that events
            already had; the bound is unchanged
        """
        bound_taints(self._graph, r, taints)

    def taint_bound(self, r: Route[Any]) -> TaintBound:
        """Return the declared taints of a route, and every taint that its events have had."""
        return taint_bound(self._graph, r)

    def ephemeral[T](
        self,
        owner: str,
        family: str,
        stream: str,
        *,
        schema: Schema[T],
        ttl: Duration,
        seed: int | None = None,
    ) -> Ephemeral[T]:
        """Create a private route that is removed with all its state after `ttl` on the graph's clock.

        :param ttl: more than 0, at most a year
        :param seed: the seed from which its values are computed. Its events record the seed and are tainted
            DET_SEEDED_ENTROPY. Without a seed, they are tainted DET_NONREPLAYABLE
        :raises WiringError: if `ttl` is out of range, or the route was used before
        """
        ttl = to_seconds(ttl, "ttl")
        return make_ephemeral(self._graph, owner, family, stream, schema, ttl, seed)
