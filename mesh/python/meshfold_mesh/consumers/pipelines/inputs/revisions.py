"""`InputRevisions`: what a pipeline does with the corrections of its input, and the additions of repairs.

They invalidate results, and do not enter the graph. The exception is a run that begins with the first event.
Of its **backlog**, which is what is stored then, the graph gets only the current versions, as ordinary
events. That need not be saved: a later run invalidates the results of the remaining ones.

An addition also enters a graph that has results which are not recomputed. If it comes to an unbounded state
without being sorted, it taints that state, as does a replacement or a repaired result in a backlog.
"""

import contextlib
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any, Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CurrentVersions
from meshfold_mesh.consumers.pipelines.inputs.unread_inputs import UnreadInputs
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.history.corrections import add_corrections, collect_corrections
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.reading.unread_events import RouteReport
from meshfold_native import Report, correction_indices, without_revisions

__all__ = ("InputRevisions",)

#: Seconds that a run waits for the index of an input.
INDEX_S: Final = 3.0


async def _stored_corrections(scanner: Scanner, unread: UnreadInputs) -> CurrentVersions:
    versions = CurrentVersions()
    index = await scanner.index()
    add = partial(add_corrections, versions, scanner, Selection())
    if index is None or await unread.scan_first(scanner, index, add):
        return versions
    return (await collect_corrections(scanner, index, Selection()))[0]


class InputRevisions:
    """The revisions of one run, which starts at an offset."""

    def __init__(self, context: RunContext, graph: TaskGraph, offset: ReaderOffset) -> None:
        self._context = context
        self._graph = graph
        is_first = not any(seen.ranges for seen in offset.sources.values())
        inputs = (route for route in graph.spec.inputs if route not in graph.spec.table_inputs)
        #: the inputs whose stored corrections it has yet to collect
        self.unknown = list(inputs) if is_first and graph.repairs.has_started else []
        self._backlogs: dict[Route[Any], CurrentVersions] = {}
        self._began_ns = context.me.clock.physical.now()[0]

    @property
    def has_backlog(self) -> bool:
        """Whether the graph may still get revisions."""
        return bool(self.unknown or self._backlogs)

    @property
    def has_stored_corrections(self) -> bool:
        """Whether a first version may have been replaced in the backlog."""
        return any(self._backlogs.values())

    async def collect(self, unread: UnreadInputs) -> None:
        """Collect those of one input, if the store can be reached. It is safe to cancel."""
        route = self.unknown[-1]
        if route.local or self._context.log.policy_sync.hears_voters:
            with contextlib.suppress(MeshfoldError):
                scanner = self._context.durable.scanner(route, INDEX_S)
                self._backlogs[route] = await scanner.run(partial(_stored_corrections, scanner, unread))
        self.unknown.pop()

    def end_backlog(self, stored_ns: int | None) -> None:
        """Record when the next batch was stored, or that the task has read all of them."""
        if stored_ns is None or stored_ns > self._began_ns:
            self._backlogs.clear()

    def items(self, route: Route[Any], item: WorkItem) -> list[WorkItem]:
        """Return the work items for some events of an input."""
        items = self._items(route, item)
        # An earlier run may have ended between the events and the report.
        is_backlog = self._backlogs.get(route) or self._graph.head.is_replaying
        if is_backlog and items and item.events and _is_of_corrector(event := item.events[0]):
            # Its corrections have entered as ordinary events, but no result may wait for further ones.
            ended = Report().stopped().retired(self._began_ns).encode()
            report = RouteReport(event.route, event.producer, ended)
            items.append(WorkItem([], action=partial(report.push, self._graph.graph, route)))
        return items

    def _items(self, route: Route[Any], item: WorkItem) -> list[WorkItem]:
        graph = self._graph
        events = item.events
        repaired = {event.id: event for event in graph.repairs.out_of_order(route, events)}
        if (backlog := self._backlogs.get(route)) is not None and (
            backlog or correction_indices(events, True)
        ):
            events = [
                own for event in events for own in _current(backlog, event, is_usable=not item.unusable)
            ]
            item = replace(item, events=events)
        revisions = set(correction_indices(events, additions=graph.repairs.covers_all))
        if not (revisions or repaired):
            return [item] if events else []
        items: list[WorkItem] = []
        runs = groupby(enumerate(events), lambda pair: (pair[0] in revisions, pair[1].id in repaired))
        for (is_revision, is_late), run in runs:
            alike = [event for _, event in run]
            if is_revision:
                items.append(WorkItem(alike, action=partial(graph.take_revisions, route, alike)))
                continue
            if is_late:
                late = [repaired[event.id] for event in alike]
                items.append(WorkItem([], action=partial(graph.take_revisions, route, late)))
            items.append(replace(item, events=alike))
        return items


def _is_of_corrector(event: Event[Any]) -> bool:
    """Return whether an event corrects the reading of another producer. Its own publishes nothing else."""
    is_reading = event.operator is None and event.result_id is None
    return is_reading and event.replaces is not None and parse_event_id(event.replaces)[0] != event.producer


def _current(backlog: CurrentVersions, event: Event[Any], *, is_usable: bool) -> list[Event[Any]]:
    """Return what the graph gets of an event in a backlog, or else the event that invalidates results."""
    if backlog.is_withdrawn_update(event):
        return []
    newest = backlog.newest(event)
    if newest is not None and (event.version, event.id) < (newest.version, newest.id):
        return []
    is_known = event.replaces is None or (newest is not None and newest.id == event.id)
    return without_revisions([event]) if is_known and (is_usable or event.withdrawn) else [event]
