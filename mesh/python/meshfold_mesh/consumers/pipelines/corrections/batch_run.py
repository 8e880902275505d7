"""`BatchRun`: a temporary graph that computes the results of one output from sorted, stored input.

It has only the operators before that output, and starts no actor. See `core/src/operator/batch_run.rs`.
"""

import asyncio
import time
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple

from meshfold_core.errors import TooLarge, WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.kernel.kernel import set_hooks
from meshfold_core.model.clocks import ManualClock
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.route import Route
from meshfold_core.operators.operator import fold_at
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach
from meshfold_mesh.consumers.pipelines.corrections.key_writers import inherit_writers
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
from meshfold_mesh.consumers.ranges import FIRST_NS, Range, key_text
from meshfold_native import (
    Gap,
    Report,
    begin_batch_run,
    detach,
    has_busy_operator,
    install_announcer,
    now_ns,
    preload_table,
    push_events,
    push_progress,
    report_gaps,
    set_intermediate,
    take_batch_failures,
    take_progress,
)

__all__ = ("BatchRun", "StoredInput")

#: The most events between two turns of the event loop, and for how many seconds they should run.
CHUNK_EVENTS_MAX: Final = 4096
CHUNK_S: Final = 0.02
#: After one event has taken so many seconds, the functions run in a thread.
SLOW_S: Final = 0.1
#: A lookup keeps so many stored versions; see `stored_versions.rs`.
VERSIONS_MAX: Final = 1 << 20
#: Gaps are spread over so many writers, because a stage merges those of one.
_GAP_WRITERS: Final = 4096
_OUTAGE: Final = "not_measured"

type _Dated = tuple[int, Route[Any], Event[Any]]


class StoredInput(NamedTuple):
    """A range of a route."""

    #: its current content, whose order decides between equal times. Provisional results may be among them
    events: list[Event[Any]]
    #: also its outages
    gaps: list[Gap]
    #: the full keys of which it has a replaced or withdrawn event
    revised: Collection[str | None] = ()


class BatchRun:
    """One run. Close it after use.

    :param wanted: the results that it keeps
    :param until_ns: the time up to which it emits empty windows
    """

    def __init__(self, wiring: OperatorWiring, reach: Reach, wanted: Range, until_ns: int) -> None:
        self._clock = ManualClock()
        self.graph: Final = Graph(name="repair", clock=self._clock)
        self._hooks = ConsumerHooks(Retry(0))
        self._wanted = wanted
        self._chunk_size = 1
        self._is_slow = False
        self._routes: list[Route[Any]] = []
        self.results: Final[list[Event[Any]]] = []
        #: by full key: the last result before the wanted range, if the results are states
        self.opening: Final[dict[str | None, Event[Any]]] = {}
        #: once it has finished: the full keys that have had further results
        self.later_keys: Final[set[str | None]] = set()
        self._has_finished = False
        #: the time of the latest result, also among those that it does not keep
        self.newest_ns = FIRST_NS
        #: the inputs for which a function has raised, and why
        self.failures: Final[list[tuple[Event[Any], str]]] = []
        try:
            self.reach: Final = self._install(wiring, reach)
            self._announcer = install_announcer(self.graph, reach.output, 0, 1)
            self._producer = begin_batch_run(self.graph, until_ns)
        except BaseException:
            self.close()
            raise

    def _install(self, wiring: OperatorWiring, live: Reach) -> Reach:
        graph = self.graph
        stored = {*wiring.inputs, *(route for route in wiring.outputs if route.has_history)}
        set_intermediate(graph, [route.tag for route in wiring.routes if route not in stored])
        set_hooks(graph, self._hooks)
        wiring.build(graph)
        reach = Reach(graph, live.inputs, live.output, has_side_effects=live.has_side_effects)
        used = {step.operator for step in reach.steps}
        unused = [info.id for info in graph.operators() if info.id not in used and info.stages]
        observers = [edge.id for edge in graph.flow.edges() if edge.kind == "observer"]
        for number in (*unused, *observers):
            detach(graph, number)
        inherit_writers(reach, live)
        for step in (own for own in reach.running if own.stage.running > 1):
            # As in the live graph, a timer that fails is then not retried.
            fold_at(graph, step.operator, step.number + 1).savepoint({})
        graph.observe(reach.output, self._keep)
        return reach

    def _keep(self, result: Event[Any]) -> None:
        if self._has_finished:
            self.later_keys.add(key_text(result))
            return
        self.newest_ns = max(self.newest_ns, result.time)
        if self._wanted.has(key_text(result), result.time):
            self.results.append(result)
        elif result.time < self._wanted.since_ns and self.reach.emits_states:
            self.opening[key_text(result)] = result

    def close(self) -> None:
        """Close the graph."""
        self.graph.close()

    @property
    def failed_ticks(self) -> list[tuple[Event[Any], str]]:
        """The events for which an actor has failed. The later stages have not learnt of that."""
        return [(event, tick.reason) for tick in self._hooks.failed_ticks for event in tick.events]

    def load_table(self, route: Route[Any], table: StoredInput) -> None:
        """Give the lookups all versions that they need, before any event.

        :raises TooLarge: if there are too many
        """
        if len(table.events) > VERSIONS_MAX:
            raise TooLarge(
                f"a repair cannot hold the {len(table.events)} versions of {route.text}",
                fix="shorten the retention of the table",
                item=route.text,
            )
        preload_table(self.graph, route, sorted(table.events, key=attrgetter("time")))
        for gap in table.gaps:
            self.add_gap(route, gap)

    def add_gap(self, route: Route[Any], gap: Gap) -> None:
        """Tell the stages of a gap or an outage, before the events that follow its start."""
        if gap.is_filled or (gap.cause == _OUTAGE and gap.since_ns is None):
            return
        scope = "all" if gap.scope == "writer" else gap.scope
        own = Gap(gap.cause, gap.since_ns, gap.until_ns, scope=scope, key=gap.key)
        if gap.cause == _OUTAGE:
            self._report(route, Report().outage(own, gap.since_ns or 0, 0))
        else:
            self._report(route, Report().gap(own, 1 + own.id % _GAP_WRITERS))

    def _report(self, route: Route[Any], report: Report) -> None:
        push_progress(self.graph, route, report.encode(), self._producer, self._producer)

    async def feed(self, inputs: Sequence[tuple[Route[Any], StoredInput]]) -> None:
        """Process the next range of event time, which includes all streams."""
        self._routes = list(dict.fromkeys([*self._routes, *(route for route, _ in inputs)]))
        dated = [
            (event.time, route, event)
            for route, stored in inputs
            for event in stored.events
            if not event.provisional
        ]
        dated.sort(key=lambda row: row[0])
        gaps = [(route, own) for route, stored in inputs for own in _with_keys(stored)]
        gaps.sort(key=lambda row: _since(row[1]))
        start = told = 0
        while start < len(dated):
            chunk = dated[start : start + self._chunk_size]
            due = bisect_right(gaps, chunk[-1][0], told, key=lambda row: _since(row[1]))
            await self._run(partial(self._push, gaps[told:due], chunk), len(chunk))
            start += len(chunk)
            told = due
        for route, gap in gaps[told:]:
            self.add_gap(route, gap)

    async def _run(self, action: Callable[[], None], events: int) -> None:
        began_s = time.perf_counter()
        if self._is_slow:
            await asyncio.to_thread(action)
        else:
            action()
        event_s = max(time.perf_counter() - began_s, 1e-9) / events
        self._is_slow |= event_s > SLOW_S
        self._chunk_size = max(1, min(int(CHUNK_S / event_s), 8 * self._chunk_size, CHUNK_EVENTS_MAX))
        await asyncio.sleep(0)

    def _push(self, gaps: Iterable[tuple[Route[Any], Gap]], chunk: Sequence[_Dated]) -> None:
        for route, gap in gaps:
            self.add_gap(route, gap)
        for route, rows in groupby(chunk, lambda row: row[1]):
            events = [row[2] for row in rows]
            push_events(self.graph, route, events)
            self.failures.extend(take_batch_failures(self.graph, events))
            self._wait_for_retries()
        # Otherwise a join would keep all events of one input while the other has none.
        for route in self._routes if len(self._routes) > 1 else ():
            self._report(route, Report().reached(0, chunk[-1][0], 0))

    def _wait_for_retries(self) -> None:
        """Let the actors that have a policy of their own retry at once."""
        graph = self.graph
        while self._hooks.retrying and has_busy_operator(graph) and (due_ns := graph.advance()) is not None:
            self._clock.advance(max(1e-3, (due_ns - now_ns(graph)) / 1e9))

    async def finish(self) -> list[Gap]:
        """Emit the remaining results, and return the gaps that have reached the output.

        :raises WiringError: if a failure has stopped an actor
        """
        await self._run(self.graph.finish, CHUNK_EVENTS_MAX)
        self._wait_for_retries()
        if has_busy_operator(self.graph):
            raise WiringError(
                f"a failure has stopped an actor in the repair of {self.reach.output.text}",
                fix="fix the cause, or give the actor a policy that skips the event",
                item=self.reach.output.text,
            )
        self._has_finished = True
        before, _ = take_progress(self.graph, self._announcer, [])
        return [gap for report in before for gap in report_gaps(report) if gap.cause != _OUTAGE]


def _since(gap: Gap) -> int:
    return FIRST_NS if gap.since_ns is None else gap.since_ns


def _with_keys(stored: StoredInput) -> list[Gap]:
    """Return its gaps. The outage of a writer gets the keys of its producer, if that has events."""
    gaps: list[Gap] = []
    for gap in stored.gaps:
        is_of_writer = gap.cause == _OUTAGE and gap.scope == "writer" and not gap.is_filled
        own = (event for event in stored.events if is_of_writer and event.producer == gap.root)
        keys = dict.fromkeys(map(key_text, own)) if is_of_writer else {}
        gaps += [Gap(_OUTAGE, gap.since_ns, gap.until_ns, scope="key", key=key) for key in keys] or [gap]
    return gaps
