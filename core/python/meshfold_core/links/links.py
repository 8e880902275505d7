"""The `graph.links` API: links, taps and inlets."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.errors import WiringError
from meshfold_core.flow.notes import TapNote
from meshfold_core.links.inlet import Inlet
from meshfold_core.links.link import Link
from meshfold_core.links.tap import Tap
from meshfold_core.model.arguments import check_capacity
from meshfold_core.model.policy import CREDIT_CLASSES, FlowPolicy, overflow_rule
from meshfold_core.model.registry import DeliveryGuarantee, Overflow
from meshfold_core.model.route import Route, require_same_schema
from meshfold_core.operators.pipeline import Pipeline
from meshfold_native import attach_queue, declare, set_note

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.operators.operator import Operator

__all__ = ("Links",)

#: Maximum number of links of one graph.
LINKS_MAX: Final = 1024


class Links:
    """The links of a graph by name, and the ends of bridges to other nodes. Available as `graph.links`.

    A bridge over a link is rejected if the link cannot fulfil the delivery guarantee or secrecy of the route.
    Events that it carries get taints for everything that the link does not guarantee.
    """

    def __init__(self, graph: Kernel, links: dict[str, Link]) -> None:
        self._graph = graph
        self._links = links

    def tap(
        self,
        r: Route[Any],
        *,
        capacity: int = 65_536,
        flow: FlowPolicy | None = None,
        own: bool = False,
        on_ready: Callable[[], object] | None = None,
    ) -> Tap:
        """Attach the sending end of a bridge: a queue that is read as encoded batches.

        :param capacity: the number of events that may wait.
            At most 64 with the credit class `bulk_payload` and `block`
        :param flow: its `overflow` is the rule for a full queue; the default is `drop_oldest`. `block`
            and `reject` make producers wait or fail, unless `backpressure` is `isolate`: then new
            events are dropped
        :param own: take only events that this graph published, not those received from other nodes
        :param on_ready: called on the publishing thread when the queue is no longer empty; must be fast
        :raises WiringError: for an ephemeral route, an unknown overflow rule, or a capacity below 1
        """
        require_plain("a tap", on_ready)
        if r.addr.layer == "ephemeral":
            raise WiringError(
                f"{r.text} is ephemeral and therefore private",
                fix="copy its value to a normal route with promote()",
                item=r.text,
            )
        rule = _tap_rule(flow)
        if flow is not None and (flow.credit_class, flow.overflow) == ("bulk_payload", "block"):
            capacity = min(capacity, CREDIT_CLASSES["bulk_payload"].envelopes)
        queue = attach_queue(
            self._graph, r, f"tap {r.text}", "tap", check_capacity(capacity), rule, False, on_ready, own
        )
        note = TapNote(flow)
        set_note(self._graph, queue.edge, note)
        return Tap(self._graph, queue, note)

    def inlet(self, r: Route[Any], *, name: str = "bridge") -> Inlet:
        """Attach the receiving end of a bridge.

        Batches of remote producers enter the graph with their own sequence numbers.
        """
        declare(self._graph, r)
        return Inlet(self._graph, r, name)

    def register(self, link: Link) -> Link:
        """Register a link by its name. Registering an equal link again has no effect.

        :raises WiringError: for an empty name, a name that another link has, or more than 1024 links
        """
        known = self._links.get(link.name)
        if known not in (None, link):
            raise WiringError(
                f"another link is named {link.name}, with other capabilities",
                fix="use another name",
                item=link.name,
            )
        if not link.name or len(self._links) >= LINKS_MAX:
            raise WiringError(
                f"the link {link.name!r} cannot be registered",
                fix=f"use a non-empty name and at most {LINKS_MAX} links",
                item="link",
            )
        self._links[link.name] = link
        return link

    def unregister(self, name: str) -> None:
        """Remove a link from the list. Existing bridges over it continue. Idempotent."""
        self._links.pop(name, None)

    def all(self) -> list[Link]:
        """Return all registered links, sorted by name."""
        return [self._links[name] for name in sorted(self._links)]

    def get(self, name: str) -> Link:
        """Return the link with this name.

        :raises WiringError: if no link has this name
        """
        link = self._links.get(name)
        if link is None:
            raise WiringError(
                f"no link is named {name[:60]!r}", fix="register it with graph.links.register", item=name
            )
        return link

    def bridge[T](
        self,
        source: Route[T],
        sink: Route[T],
        *,
        link: Link | str,
        delivery: DeliveryGuarantee = "at_most_once",
        name: str | None = None,
    ) -> Operator:
        """Forward `source` to `sink` over a link inside this process.

        To reach other machines, use `node.bridge.share`.

        Each forwarded event is a new event with the source event as its parent,
        and has the taints of the link.

        :param link: a link, or the name of a registered link
        :param delivery: the delivery guarantee that the link must fulfil
        :raises WiringError: if the link lacks a capability that the route needs,
            or if the bridge would create a cycle
        :raises SchemaMismatch: if the schemas differ
        """
        over = self.get(link) if isinstance(link, str) else self.register(link)
        require_same_schema(source, sink, "convert with pipe(source).map(...) before it")
        over.require(delivery, source)
        pipe: Pipeline[T, Operator] = Pipeline(self._graph, source, label="bridge")
        title = name or f"{over.name}: {source.text} -> {sink.text}"
        return pipe.taint(*over.taints()).into(sink, name=title)


def _tap_rule(flow: FlowPolicy | None) -> Overflow:
    """Return the overflow rule of a tap from its policy."""
    overflow = overflow_rule((flow.overflow if flow is not None else None) or Overflow.DROP_OLDEST)
    if flow is not None and flow.backpressure == "isolate" and overflow in (Overflow.BLOCK, Overflow.REJECT):
        return Overflow.DROP_NEWEST
    return overflow
