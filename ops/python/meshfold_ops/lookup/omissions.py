"""Finds what a stored result lacks: late events, and the rows that its lookups have not found.

It compares the stored input in the result's window with the parents of the results of that window. The node
that runs the pipeline provides the stages. Everything is read with the permissions of the caller.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from meshfold_core.errors import ConfigError, MeshfoldError, TooLarge
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.query.rows import OperatorRow
from meshfold_mesh.protocol.consumers import CONSUMER_PRODUCER, FindProducer
from meshfold_mesh.protocol.node_queries import GRAPH
from meshfold_mesh.protocol.value_preview import preview_event, preview_json
from meshfold_mesh.route_lookup.routes import stored_route
from meshfold_ops.lookup.graph_rows import graph_rows
from meshfold_ops.lookup.input_paths import InputPath, Key, Lookup, input_paths

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("EVENTS_MAX", "InputEvent", "MissingRow", "Omissions", "find_omissions")

#: The events that are read from one route.
EVENTS_MAX: Final = 100_000


class InputEvent(msgspec.Struct, frozen=True):
    """A stored event of an input, with the fields of a `Cause`."""

    event: str
    route: str
    device: str | None
    key: str | None
    value: str | None
    time: int
    #: False if it may belong to another key, or a filter may have discarded it
    is_certain: bool


class MissingRow(msgspec.Struct, frozen=True):
    """A key for which a table had no row."""

    table: str
    device: str | None
    key: str | None
    #: whether the result has these events, joined with None. Otherwise they were dropped
    is_joined: bool
    events: list[InputEvent]


class Omissions(msgspec.Struct):
    """What a result lacks."""

    late_events: list[InputEvent] = []
    missing_rows: list[MissingRow] = []
    #: why these lists may be incomplete
    unchecked: list[str] = []


class _Parents:
    """The parents of some results."""

    def __init__(self, results: Iterable[Event[Any]]) -> None:
        #: by producer, incarnation and route
        self.ranges = defaultdict[tuple[bytes, ...], list[range]](list)
        self.is_complete = True
        for result in results:
            self.is_complete &= Taint.LINEAGE_TRUNCATED not in result.taints
            for producer, incarnation, tag, first, last, step in result.parent_ranges:
                self.ranges[producer, incarnation, tag].append(range(first, last + 1, step))

    def _of_run(self, event: Event[Any]) -> Sequence[range]:
        return self.ranges.get(parse_event_id(event.id)[:3], ())

    def has(self, event: Event[Any]) -> bool:
        return any(event.seq in numbers for numbers in self._of_run(event))

    def has_later(self, event: Event[Any]) -> bool:
        """Return whether its producer has published one of them after an event."""
        return any(event.seq < numbers[-1] for numbers in self._of_run(event))

    def count(self, tags: Collection[bytes]) -> int:
        """Return how many are on some routes."""
        return sum(sum(map(len, ranges)) for run, ranges in self.ranges.items() if run[2] in tags)


async def find_omissions(
    node: Node, result: Event[Any], results: Iterable[Event[Any]], reasons: Collection[str]
) -> Omissions:
    """Return what the result of a consumer lacks. An error is an entry of `unchecked`.

    :param results: those of all keys with its time
    :param reasons: those of the gaps that its route has for its key and time
    """
    search = _Search(node, result, results, reasons)
    is_expected = "late" in reasons or "dropped" in reasons
    try:
        operator = await _operator_of(node, result)
        is_expected |= any(stage["kind"] == "lookup_join" for stage in operator.stages)
        if is_expected:
            await search.run(operator)
    except MeshfoldError as error:
        if is_expected:
            search.omissions.unchecked.append(error.what)
    return search.omissions


async def _operator_of(node: Node, result: Event[Any]) -> OperatorRow:
    task = await node.admin.query(CONSUMER_PRODUCER, FindProducer(result.producer))
    if task.task:
        for row in await graph_rows(
            partial(node.admin.query, GRAPH, node=task.node), task.task, ["topology"]
        ):
            if isinstance(row, OperatorRow) and row.name == result.operator:
                return row
    raise ConfigError("its pipeline was removed, or you may not read all routes of that pipeline")


class _Search:
    def __init__(
        self, node: Node, result: Event[Any], results: Iterable[Event[Any]], reasons: Collection[str]
    ) -> None:
        self._node = node
        self._result = result
        self._parents = _Parents([result])
        self._counted = _Parents(results)
        self._reasons = reasons
        self.omissions = Omissions()

    async def run(self, operator: OperatorRow) -> None:
        paths = input_paths(operator)
        if paths is None:
            self.omissions.unchecked.append("its pipeline changes event times, or has other stateful stages")
        for path in paths or ():
            await self._check(path)

    async def _check(self, path: InputPath) -> None:
        result = self._result
        route = await stored_route(self._node, Address.parse(path.route))
        since_ns = result.time if result.window_start is None else result.window_start
        past = await self._node.history(route, since=since_ns, until=result.time + 1, limit=EVENTS_MAX)
        if past.cursor is not None:
            self.omissions.unchecked.append(
                f"only the first {len(past)} events of {path.route} were compared"
            )
        self.omissions.unchecked += (str(gap) for gap in past.gaps if gap.producer is None)
        events = [event for event in past if not event.provisional]
        joined = [event for event in events if self._parents.has(event)]
        absent = [] if result.window_start is None else self._absent(path, route, events)
        is_certain = path.keys.knows_key and path.keys.knows_filters
        for lookup in path.lookups:
            if lookup.keeps_events:
                await self._check_lookup(lookup, route, joined, is_certain=True)
            elif not lookup.follows_window:
                dropped = await self._check_lookup(lookup, route, absent, is_certain=is_certain)
                absent = [event for event in absent if event.id not in dropped]
                # It may also have dropped events whose rows were stored later.
                is_certain = False
        if not (self._parents if path.keys.knows_key else self._counted).is_complete:
            self.omissions.unchecked.append("a result of its window has too many causes to record them all")
        elif "late" in self._reasons:
            is_certain &= set(self._reasons) <= {"late", "tainted"}
            late = (event for event in absent if not self._parents.has_later(event))
            self.omissions.late_events += (_input_event(event, is_certain=is_certain) for event in late)

    def _absent(self, path: InputPath, route: Route[Any], events: Iterable[Event[Any]]) -> list[Event[Any]]:
        """Return the events that are in no result, without those that are known to belong to another."""
        absent = [event for event in events if not self._counted.has(event)]
        keys = path.keys.keys_of(route, absent)
        own = self._result.device, self._result.key
        return [
            event
            for event in absent
            if event.id in keys and (keys[event.id] == own or not path.keys.knows_key)
        ]

    async def _check_lookup(
        self, lookup: Lookup, route: Route[Any], events: Sequence[Event[Any]], *, is_certain: bool
    ) -> set[str]:
        """Record the rows that some events are known to lack, and return the ids of those events."""
        if not events:
            return set()
        if not lookup.wanted.knows_key and lookup.match != "any":
            self.omissions.unchecked.append(
                f"its keys for {lookup.table} depend on a function or another stage"
            )
            return set()
        since_ns = await self._rows(lookup)
        wanted = lookup.wanted.keys_of(route, events)
        by_key = defaultdict[Key, list[InputEvent]](list)
        for event in (event for event in events if event.id in wanted):
            device, key = (None, None) if lookup.match == "any" else wanted[event.id]
            time_ns = self._result.time if lookup.follows_window else event.time
            rows = [(device, key), (device, None), (None, key), (None, None)]
            if all(since_ns.get(row, math.inf) > time_ns for row in rows):
                by_key[device, key].append(_input_event(event, is_certain=is_certain))
        self.omissions.missing_rows += (
            MissingRow(lookup.table, device, key, lookup.keeps_events, own)
            for (device, key), own in by_key.items()
        )
        return {event.event for own in by_key.values() for event in own}

    async def _rows(self, lookup: Lookup) -> dict[Key, float]:
        """Return the keys of a table, each with the event time from which it has a row."""
        table = await stored_route(self._node, Address.parse(lookup.table))
        is_complete = True
        if table.has_history:
            past = await self._node.history(table, limit=EVENTS_MAX)
            is_complete = past.cursor is None and all(gap.producer is not None for gap in past.gaps)
            rows = list(past)
        else:
            rows = list((await self._node.latest(table)).values())
        used = [row for row in rows if self._parents.has(row)]
        tags = {table.tag, table.addr.home_tag, *(parse_event_id(row.id)[2] for row in rows)}
        # If all rows that were found are still stored, those that were added later do not count.
        if lookup.keeps_events and self._parents.is_complete and len(used) == self._parents.count(tags):
            rows = used
        elif not is_complete:
            raise TooLarge(f"not all versions of {lookup.table} can be read")
        since_ns: dict[Key, float] = {}
        keys = lookup.of_row.keys_of(table, rows)
        for row in (row for row in rows if row.id in keys):
            key = (None, None) if lookup.match == "any" else keys[row.id]
            time_ns = row.time if table.has_history and lookup.is_versioned else -math.inf
            since_ns[key] = min(time_ns, since_ns.get(key, time_ns))
        if lookup.match == "expressions":
            since_ns.pop((None, None), None)
        return since_ns


def _input_event(event: Event[Any], *, is_certain: bool) -> InputEvent:
    value = preview_event(event, preview_json) or None
    return InputEvent(event.id, event.route.text, event.device, event.key, value, event.time, is_certain)
