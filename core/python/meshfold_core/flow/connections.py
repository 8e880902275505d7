"""Connections: publish every event of a route or mailbox on another route."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from meshfold_core.errors import WiringError
from meshfold_core.flow.mailbox import Mailbox, MailboxConfig
from meshfold_core.flow.notes import FlowNote, notes_of
from meshfold_core.kernel.edge import Edge
from meshfold_core.model.policy import CREDIT_CLASSES, FlowPolicy
from meshfold_core.model.registry import Overflow
from meshfold_core.model.route import Route, require_same_schema
from meshfold_native import attach_forward, notes, set_note

if TYPE_CHECKING:
    from meshfold_core.flow.settings import FlowSettings
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("Connection", "connect", "connections", "disconnect", "policy_between")


@dataclass(slots=True, kw_only=True)
class Connection(FlowNote):
    """A connection of two routes.

    :param given: the policy that was passed to `connect`
    :param queued: whether events wait in a queue between the routes
    """

    source: Route[Any]
    sink: Route[Any]
    given: FlowPolicy | None
    queued: bool = False


def connect[T](
    graph: Kernel,
    settings: FlowSettings,
    source: Route[T] | Mailbox[T],
    sink: Route[T] | Mailbox[T],
    flow: FlowPolicy | None,
) -> Edge:
    """See `Graph.connect`."""
    into = sink.ingress if isinstance(sink, Mailbox) else sink
    out = source.ingress if isinstance(source, Mailbox) else source
    require_same_schema(out, into, "convert with pipe(source).map(...).into(sink)")
    policy = policy_between(settings, source, sink, flow)
    if isinstance(source, Mailbox):
        edge: Edge = source.connect(into)
        note = notes(graph).get(edge.number)
        if isinstance(note, FlowNote):
            note.policy = policy
        return edge
    queued = policy.async_boundary == "queued" and not isinstance(sink, Mailbox)
    if queued:
        edge = _queued(graph, out, into, policy)
    else:
        held = policy.backpressure == "propagate"
        edge = Edge(graph, attach_forward(graph, out, into, f"{out.text} -> {into.text}", held), sink=into)
    set_note(graph, edge.number, Connection(policy, source=out, sink=into, given=flow, queued=queued))
    return edge


def policy_between(
    settings: FlowSettings,
    source: Route[Any] | Mailbox[Any],
    sink: Route[Any] | Mailbox[Any],
    edge: FlowPolicy | None = None,
) -> FlowPolicy:
    """Return the flow policy that a connection between the two would get."""
    into = sink.ingress if isinstance(sink, Mailbox) else sink
    out = source.ingress if isinstance(source, Mailbox) else source
    mailboxes = tuple(end.flow for end in (sink, source) if isinstance(end, Mailbox))
    return settings.policy_of(out, into, edge=edge, mailboxes=mailboxes)


def _queued[T](graph: Kernel, source: Route[T], sink: Route[T], policy: FlowPolicy) -> Mailbox[T]:
    """Connect two routes through a queue with the window of the credit class."""
    window = CREDIT_CLASSES[policy.credit_class or "default"]
    overflow = policy.overflow or Overflow.BLOCK
    if policy.backpressure == "isolate" and overflow in (Overflow.BLOCK, Overflow.REJECT):
        overflow = Overflow.DROP_NEWEST
    config = MailboxConfig(
        window.envelopes, "mpmc_unique", overflow_policy=overflow, max_bytes=window.payload_bytes
    )
    name = f"{source.text} -> {sink.text}"
    queue: Mailbox[T] = Mailbox(graph, name, config, source.schema, ingress=source, flow=policy)
    queue.connect(sink)
    return queue


def connections(graph: Kernel) -> dict[int, Connection]:
    """Return the connections of a graph by the number of their edge, in the order they were created."""
    return notes_of(graph, Connection)


def disconnect(graph: Kernel, source: str, sink: str) -> FlowPolicy | None:
    """Remove the connection between two addresses, and return the policy that was passed to `connect`.

    :raises WiringError: if there is no such connection
    """
    for number, connection in connections(graph).items():
        if (connection.source.address, connection.sink.address) == (source, sink):
            Edge(graph, number).close()
            return connection.given
    raise WiringError(f"there is no connection {source} -> {sink}", fix="create a new plan", item=source)
