"""Backtesting: replay of past events through operators.

The replay runs in a separate graph, whose clock follows the publish time of each event.
"""

import contextlib
import heapq
from collections.abc import Callable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.history.gap import Gap
from meshfold_core.kernel.determinism import LogClock
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.operators.actor_waiting import GraphWorkers
from meshfold_native import Gap as ReportedGap
from meshfold_native import Report, declare, push_events, push_progress, set_replay_time

if TYPE_CHECKING:
    from meshfold_core.payloads.payloads import Payloads

__all__ = ("run_backtest",)

Events = list[Event[Any]]


def run_backtest(
    build: Callable[[Graph], object],
    inputs: Sequence[tuple[Route[Any], Events, Sequence[Gap]]],
    payloads: Payloads | None,
) -> dict[Route[Any], Events]:
    """Return the events of each route that the operators write. See `History.through`."""
    require_plain("a history", build)
    arrivals = list(heapq.merge(*(events for _, events, _ in inputs), key=attrgetter("ingest_time")))
    clock = LogClock()
    clock.wall_ns = arrivals[0].ingest_time if arrivals else 0
    with (
        Graph(name="history", clock=clock, seed=0) as graph,
        contextlib.nullcontext() if payloads is None else payloads.including(graph.payloads),
    ):
        with graph.part("pipeline") as part:
            build(graph)
        for route, *_ in inputs:
            _require_read(route, part.input_routes)
            declare(graph, route)
        outputs: dict[Route[Any], Events] = {route: [] for route in part.output_routes}
        for route, events in outputs.items():
            graph.observe(route, events.append)
        for route, _, gaps in inputs:
            _push_outages(graph, route, gaps)
        _feed(graph, clock, arrivals)
        graph.finish()
        count, failures = graph.failures()
    if count:
        name, error = failures[0]
        raise WiringError(f"the pipeline has failed {count} times, as in {name}: {error}", item=name)
    return outputs


def _require_read(route: Route[Any], read: Sequence[Route[Any]]) -> None:
    if not any(other.addr.covers(route.addr) or route.addr.covers(other.addr) for other in read):
        reads = ", ".join(other.text for other in read) or "nothing"
        raise WiringError(
            f"the pipeline does not read {route.text}, but {reads}",
            fix="install the operators on the graph that the function receives",
            item=route.text,
        )


def _push_outages(graph: Graph, route: Route[Any], gaps: Sequence[Gap]) -> None:
    for gap in gaps:
        if gap.reason == "not_measured" and gap.since is not None:
            own = ReportedGap(
                gap.reason, gap.since, gap.until, scope="all" if gap.key is None else "key", key=gap.key
            )
            report = Report().outage(own, gap.since, 0).encode()
            push_progress(graph, route, report, bytes(8), bytes(8), gap.device)


def _feed(graph: Graph, clock: LogClock, arrivals: Events) -> None:
    workers = GraphWorkers(graph)
    due_ns = _advance(graph, workers)
    for (route, published_ns), events in groupby(arrivals, attrgetter("route", "ingest_time")):
        # Each timer fires at its own time.
        while due_ns is not None and clock.wall_ns < due_ns < published_ns:
            clock.wall_ns = due_ns
            due_ns = _advance(graph, workers)
        clock.wall_ns = max(clock.wall_ns, published_ns)
        # As in a consumer, stages then use event time on the routes with a history.
        set_replay_time(graph, clock.wall_ns if route.has_history else None)
        if push_events(graph, route, list(events)):
            raise WiringError(f"{route.text} does not allow the taints of its events", item=route.text)
        due_ns = _advance(graph, workers)


def _advance(graph: Graph, workers: GraphWorkers) -> int | None:
    """Do everything that is due at the current time, and return when the next timer is due."""
    due_ns = graph.advance()
    # A tick may have set a timer.
    while workers.wait():
        due_ns = graph.advance()
    return due_ns
