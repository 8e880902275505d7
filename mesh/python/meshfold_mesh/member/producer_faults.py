"""Names the producers whose values, times or keys a node's readers have recently rejected."""

from collections.abc import Iterable, Iterator
from typing import Final, Literal

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.graph import Graph
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_native import known_routes, now_ns, producer_faults

__all__ = ("ProducerFaults",)

#: How long `status` names a producer after its last fault. Devices may publish only every few minutes.
REPORTED_NS: Final = 600 * 10**9
#: The maximum number of producers that are reported for one kind of fault. The oldest is evicted first.
REPORTED_MAX: Final = 256

#: The text and the fix for each kind of fault.
_FAULTS: Final = {
    "invalid": ("sends invalid values", "fix the producer, or the reader's type"),
    "fields": (
        "sends fields that a sink omits",
        "to keep them, add them as optional fields to the sink's schema, or to the gateway file in the rules",
    ),
    "behind": (
        "counts as idle, because its event time stands still or lags behind",
        "correct its clock, or increase `wait` of the merge",
    ),
    "origins": ("has too many origins, so results no longer wait for all of them", "check its keys"),
    "ahead": ("dates its events in the future", "correct its clock"),
    "keys": ("exceeds its share of `keys_max`", "check its keys, or increase the limit"),
    "items": ("exceeds its share of the buffered items", "check its rate and clock, or increase the limit"),
    "no_device": (
        "sends events without a device, which an interval join cannot pair with events that have one",
        "set their device, or pass key_by=(mf.key, mf.key) to join by the key alone",
    ),
    "no_key": (
        "sends events without a key, which an interval join cannot pair with events that have one",
        "set their key, or pass unsafe_cross=True to pair all events that are close in time",
    ),
}


class ProducerFaults:
    """Collects the faults that readers report, and those that the operators of graphs have found."""

    def __init__(self, node: str, directory: Directory, clock: HybridClock) -> None:
        self._node = node
        self._clock = clock
        #: Returns the name of a producer by its tag.
        self.name_of = directory.name_of
        #: by kind and producer: the route and the time of its last such fault
        self._recorded: dict[str, BoundedDict[bytes, tuple[str, int]]] = {}

    def record(self, producer: bytes, kind: Literal["invalid", "fields"], route: str) -> None:
        """Record that a value has failed validation, or that a sink has omitted some of its fields."""
        recorded = self._recorded.setdefault(kind, BoundedDict(REPORTED_MAX))
        recorded[producer] = (route, self._clock.mono_ns())

    def problems(self, graphs: Iterable[Graph]) -> list[Problem]:
        """Return one warning for each producer and kind of fault."""
        since_ns = self._clock.mono_ns() - REPORTED_NS
        problems = [
            self._problem(producer, kind, f" on {route}")
            for kind, recorded in self._recorded.items()
            for producer, (route, at_ns) in recorded.items()
            if at_ns > since_ns
        ]
        problems += (problem for graph in graphs for problem in self._of_operators(graph))
        return list({problem.subject: problem for problem in problems}.values())

    def _of_operators(self, graph: Graph) -> Iterator[Problem]:
        if faults := producer_faults(graph, now_ns(graph) - REPORTED_NS):
            # The tag is that of an origin, or that in an event id, which does not name the site.
            addresses = [route.addr for route in known_routes(graph)]
            routes = {address.home_tag: f" on {address.at_home.short}" for address in addresses}
            routes |= {address.tag: f" on {address.short}" for address in addresses}
            consumer = "" if graph.name == self._node else f" (consumer {graph.name})"
            for producer, route_tag, kind in faults:
                yield self._problem(producer, kind, routes.get(route_tag, "") + consumer)

    def _problem(self, producer: bytes, kind: str, where: str) -> Problem:
        name = self.name_of(producer)
        what, fix = _FAULTS[kind]
        text = f"{self._node}: the producer {name} {what}{where}"
        return Problem(ProblemKind.BUDGET, self._node, f"{name} {kind}", text, fix, "warning")
