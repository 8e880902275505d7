"""Partitioned work: the shuffle reads the inputs, and sends each event to the inbox of the partition that has its key.

An event of an inbox is an `_InboxMessage`. The events in it keep their ids, and each partition gets the events of all inputs in the
order of the store. One of `_CLEARINGS` in place of the address tells the partition to start afresh, and `_PROGRESS`
how far the producers have come (`source_progress.py`).

A work keeps every partition that it has ever had. If their number shrinks, the others are **idle**: they finish their inboxes, and
keep their dead letters and the numbers of their outputs.
"""

from __future__ import annotations

import json
import zlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from meshfold._native import (
    now_ns,
    pack_events,
    partition_events,
    plain_scalar,
    tell_progress,
    unpack_events,
    wall_ns,
)
from meshfold.core import Event, Route, Schema
from meshfold.core.concurrency.async_functions import require_plain
from meshfold.core.errors import WiringError
from meshfold.core.logs import get_logger
from meshfold.core.model.route_finder import RouteFinder
from meshfold.core.operators.expressions import Expr
from meshfold.mesh.consumers.checkpoints.records import FRAME_BYTES, OutputBatch
from meshfold.mesh.consumers.options import PARTITIONS_MAX, STATE_BYTES_MAX, ConsumerOptions
from meshfold.mesh.consumers.pipelines.key_samples import KeySamples
from meshfold.mesh.consumers.pipelines.operators_task import OperatorsTask, OperatorWiring
from meshfold.mesh.consumers.pipelines.packed import converted_pieces, described, split_described
from meshfold.mesh.consumers.pipelines.source_progress import Reached, SourceProgress, decode_reached
from meshfold.mesh.consumers.pipelines.task import (
    Backlog,
    Clearing,
    Piece,
    StoredSpan,
    Task,
    TaskContext,
    TaskSpec,
    waiting_for_program,
)
from meshfold.mesh.member.work_names import TaskName

__all__ = ("Key", "partitioned_specs")

_log = get_logger("meshfold.mesh")

#: How the key of an event is found: by an expression, by a function of the value, or None for `event.key`.
Key = Expr | Callable[[Any], str | int] | None

#: The shuffle waits while a partition is so many bytes behind. So an inbox never overflows.
WINDOW_BYTES: Final = 2 * 1024 * 1024
#: The same for a partition that does not run, so that one which has failed does not stop the others for a long time.
STOPPED_WINDOW_BYTES: Final = 32 * 1024 * 1024
#: It also waits for a commit when it has so many bytes for all partitions.
COMMIT_BYTES: Final = 1024 * 1024
#: Keys are compared by the partition that they would have among so many.
KEY_NUMBERS: Final = 1021
_SHAPE: Final = "partitioned work"
_PROGRESS: Final = "event time"
_CLEARINGS: Final[dict[str, Clearing]] = {"clear state": "state", "clear all": "all"}


def partitioned_specs(
    options: ConsumerOptions, wiring: OperatorWiring, keys: Mapping[Route[Any], Key]
) -> list[TaskSpec]:
    """Return the shuffle and the partitions of a work.

    :raises WiringError: for a key of a route that the work does not read
    """
    require_plain("partitioned work", *keys.values())
    name = options.name
    state_bytes = options.state_bytes
    partitions = options.partitions or 1
    if not keys or not keys.keys() <= set(wiring.inputs):
        reads = ", ".join(route.text for route in wiring.inputs)
        raise WiringError(f"{name} must be partitioned by a route that it reads: {reads}", item="by")
    unread = [deque[_Sent]() for _ in range(PARTITIONS_MAX)]
    side_inputs = tuple(route for route in wiring.inputs if route not in keys)
    # A side input is copied for each partition.
    copies_bytes = COMMIT_BYTES * partitions * bool(side_inputs)

    def specs(declared: int) -> list[TaskSpec]:
        names = [TaskName(name, str(number)) for number in range(declared)]
        shuffle = TaskSpec(
            TaskName(name, "shuffle"),
            partial(_Shuffle, wiring=wiring, keys=keys, partitions=names, used=partitions, unread=unread),
            wiring.inputs,
            tuple(task.inbox for task in names),
            (),
            _SHAPE,
            min(STATE_BYTES_MAX, state_bytes + copies_bytes),
            with_idle_partition=partial(specs, declared + 1) if declared < PARTITIONS_MAX else None,
            start=options.reading(),
        )
        make = partial(_Partition, wiring=wiring, side_inputs=side_inputs)
        return [
            shuffle,
            *(
                TaskSpec(
                    task,
                    make,
                    (task.inbox,),
                    wiring.outputs,
                    wiring.routes,
                    _SHAPE,
                    state_bytes,
                    side_inputs=side_inputs,
                    sources=wiring.inputs,
                    live_inputs=wiring.live_inputs,
                    inbox_bytes=STOPPED_WINDOW_BYTES + WINDOW_BYTES + state_bytes,
                )
                for task in names
            ),
        ]

    return specs(partitions)


class _InboxMessage(msgspec.Struct, array_like=True):
    #: the bytes that were sent to this inbox so far
    offset: int
    #: when the shuffle's last batch was stored, and the tags of all its inputs
    stored: StoredSpan
    input_tags: list[bytes]
    #: the address of the input, and its described events (see `packed.py`)
    address: str
    body: bytes
    #: the address of the input as it was declared, if it is a side input
    side_input: str
    #: the events that were sent to this inbox so far
    events: int


class _Offsets(msgspec.Struct, array_like=True):
    """Bytes for each partition that the work has ever had."""

    #: what was sent to it, and what is no longer in its inbox
    sent: list[int] = []
    done: list[int] = []
    #: what was sent to it before `by` or the number of partitions last changed. No partition gets more until that is done
    barrier: list[int] = []
    #: what was sent to it, in events
    events: list[int] = []


class _Sent(NamedTuple):
    incarnation: bytes
    #: the partition has read the output when it reports this offset
    offset: int
    output: OutputBatch


class _Shuffle(Task):
    """Its partitions are those that get events, and then the idle ones.

    :param used: how many of them get events
    :param unread: what this node has sent to each partition, and may have to send again. It outlives a term
    """

    def __init__(
        self,
        context: TaskContext,
        wiring: OperatorWiring,
        keys: Mapping[Route[Any], Key],
        partitions: Sequence[TaskName],
        used: int,
        unread: list[deque[_Sent]],
    ) -> None:
        super().__init__(context)
        self._keys = keys
        self._routes = RouteFinder(wiring.inputs)
        self._input_tags = [route.tag for route in wiring.inputs]
        self._inboxes = [partition.inbox for partition in partitions]
        self._used = used
        self._uncommitted = 0
        self._unread = unread[: len(partitions)]
        self._saved: list[int] = []
        offsets = _Offsets()
        if context.saved:
            offsets = msgspec.msgpack.decode(context.saved["offsets"], type=_Offsets)
        added = [0] * (len(partitions) - len(offsets.sent))
        self._sent = offsets.sent + added
        self._done = offsets.done + added
        self._barrier = offsets.barrier + added
        self._events = offsets.events + added
        self._samples = KeySamples(wiring.inputs, self._key_number, context.saved)
        timed = (route for route in wiring.timed_inputs if route in keys)
        self._progress = SourceProgress(timed, context.saved.get(_PROGRESS, b""))
        #: whether the partitions have yet to be told that the keys are spread in another way
        self._must_clear = self._spread_has_changed(afresh=wiring.afresh)
        context.counters["version"] = _version_of(wiring)
        context.counters["partitions"] = used

    def _spread_has_changed(self, *, afresh: bool) -> bool:
        work = self._context.graph.name
        before = self._context.counters["partitions"]
        routes = ", ".join(route.text for route in self._samples.changed_inputs())
        if before not in (0, self._used):
            item = "partitions"
            change = f"its state is spread over {before} partitions, not {self._used}"
        elif routes:
            item = "by"
            change = f"`by` gives other keys for {routes} than those by which its state is spread"
        else:
            return False
        if not afresh:
            raise WiringError(
                f"{work} cannot continue: {change}",
                fix="go back to the earlier version, or declare the pipeline with reset_state=True, so that all partitions begin empty",
                item=item,
            )
        _log.warning("%s starts afresh: %s", work, change)
        self._context.counters["states_dropped"] += 1
        return True

    def _key_number(self, event: Event[Any]) -> int | None:
        route = self._routes.given(event.route)
        if route not in self._keys:
            return KEY_NUMBERS
        parts = self._partition(route, [event], KEY_NUMBERS)
        return next((number for number, (count, _) in enumerate(parts) if count), None)

    def advance(self) -> int | None:
        if self._must_clear:
            self._must_clear = False
            self.clear("state")
            self._barrier = list(self._sent)
        self._tell_progress()
        return self._progress.due_ns

    def _tell_progress(self) -> None:
        if (message := self._progress.take(now_ns(self._context.graph))) is not None:
            for number in range(self._used):
                self._send(number, _PROGRESS, message)

    def clear(self, clearing: Clearing) -> None:
        self._progress.clear()
        for number in range(len(self._inboxes)):
            self._send(number, f"clear {clearing}", b"")

    def backlog(self) -> Backlog:
        return Backlog(sent={str(number): events for number, events in enumerate(self._events)})

    def has_room(self) -> bool:
        has_room = self._uncommitted < COMMIT_BYTES and not self._must_clear
        for number, unread in enumerate(self._unread):
            reported = self._context.counters_of(str(number))
            self._done[number] = max(self._done[number], reported.get("offset", 0))
            has_room &= self._done[number] >= self._barrier[number]
            has_room &= self._sent[number] - self._done[number] < (
                WINDOW_BYTES if reported else STOPPED_WINDOW_BYTES
            )
            incarnation = self._context.graph.incarnation
            while unread and (unread[0].offset <= self._done[number] or unread[0].incarnation != incarnation):
                unread.popleft()
        return has_room

    def committed(self, outputs: list[OutputBatch]) -> None:
        for inbox, unread, offset in zip(self._inboxes, self._unread, self._saved, strict=False):
            unread.extend(
                _Sent(self._context.graph.incarnation, offset, output)
                for output in outputs
                if output.address == inbox.address
            )

    def store_lost(self) -> list[OutputBatch]:
        self.has_room()
        for number, unread in enumerate(self._unread):
            if not unread or unread[-1].offset != self._sent[number]:
                # Another node has sent the rest, so the partition may never report it.
                self._done[number] = self._sent[number]
        return [output.output for unread in self._unread for output in unread]

    def take(self, route: Route[Any], events: list[Event[Any]]) -> int:
        self._context.counters["read"] += len(events)
        given = self._routes.given(route)
        self._samples.note(given, events)
        side_input = "" if given in self._keys else given.address
        for number, (count, packed) in enumerate(self._split(given, events)):
            if count:
                self._events[number] += count
                self._send(number, route.address, described(route, packed), side_input)
        self._progress.note(given, events)
        self._tell_progress()
        return len(events)

    def _send(self, number: int, address: str, body: bytes, side_input: str = "") -> None:
        size_bytes = len(body) + sum(map(len, self._input_tags))
        self._sent[number] += size_bytes + FRAME_BYTES
        self._uncommitted += size_bytes
        message = _InboxMessage(
            self._sent[number], self.stored, self._input_tags, address, body, side_input, self._events[number]
        )
        self._context.graph.publish(self._inboxes[number], msgspec.msgpack.encode(message))

    def _partition(self, route: Route[Any], events: list[Event[Any]], count: int) -> list[tuple[int, bytes]]:
        by = self._keys[route]
        form = json.dumps(by.form) if isinstance(by, Expr) else None
        keys = None if by is None or isinstance(by, Expr) else [_key_of(event, by) for event in events]
        return partition_events(events, count, route.schema.kind, form, keys)

    def _split(self, route: Route[Any], events: list[Event[Any]]) -> list[tuple[int, bytes]]:
        if route not in self._keys:
            return [(len(events), pack_events(events))] * self._used
        parts = self._partition(route, events, self._used)
        if missing := len(events) - sum(count for count, _ in parts):
            if not self._context.counters["no_key"]:
                _log.warning("%s drops events of %s that have no key", self._context.graph.name, route.text)
            self._context.counters["no_key"] += missing
        return parts

    def save(self, *, whole: bool) -> dict[str, bytes]:
        self._uncommitted = 0
        self._saved = list(self._sent)
        offsets = msgspec.msgpack.encode(_Offsets(self._sent, self._done, self._barrier, self._events))
        samples = self._samples.save(wall_ns(self._context.graph))
        return {"offsets": offsets, _PROGRESS: self._progress.save(), **samples}


def _version_of(wiring: OperatorWiring) -> int:
    """Return a number that is the same for all versions with the same inputs and schemas."""
    return zlib.crc32(b"".join(sorted(route.tag + route.schema.id for route in wiring.inputs)))


def _key_of(event: Event[Any], by: Callable[[Any], object]) -> str | None:
    """Return a key as the text that an expression with the same value has."""
    try:
        key = by(event.value)
    except Exception:  # noqa: BLE001 - counted as `no_key`; one event must not stop the work
        return None
    if not isinstance(key, int | str):
        key = plain_scalar(key)
    if isinstance(key, int):
        return json.dumps(key)
    return key.encode(errors="replace").decode() if isinstance(key, str) else None


class _Partition(OperatorsTask):
    def __init__(
        self, context: TaskContext, wiring: OperatorWiring, side_inputs: Sequence[Route[Any]]
    ) -> None:
        super().__init__(context, wiring)
        self._side_inputs = side_inputs
        self._inputs = RouteFinder(wiring.inputs)
        self._timed = {route.address: route for route in wiring.timed_inputs}
        self._version = _version_of(wiring)
        #: what the shuffle had sent here with the batch in hand
        self._offset = self._counters["offset"]
        self._received = self._counters["received"]

    def unpack(self, events: list[Event[Any]]) -> list[Piece]:
        pieces: list[Piece] = []
        for event in events:
            message = msgspec.msgpack.decode(event.value, type=_InboxMessage)
            lacking = tuple(route for route in self._side_inputs if route.tag not in message.input_tags)
            pieces += [
                replace(piece, stored=message.stored, is_shuffled=True, lacking=lacking)
                for piece in self._pieces(message.address, message.body, message.side_input)
            ]
            self._offset = message.offset
            self._received = message.events
        return pieces

    def finished_batch(self) -> None:
        self._counters["offset"] = self._offset
        self._counters["received"] = self._received

    def backlog(self) -> Backlog:
        return Backlog(received=self._received)

    def _hear(self, progress: list[Reached]) -> None:
        for address, producer, incarnation, time in progress:
            if address in self._timed:
                tell_progress(self._graph, self._timed[address], producer, incarnation, time)

    def _pieces(self, address: str, body: bytes, side_input: str) -> list[Piece]:
        if address in _CLEARINGS:
            return [Piece([], clearing=_CLEARINGS[address])]
        if address == _PROGRESS:
            return [Piece([], action=partial(self._hear, decode_reached(body)))]
        description, packed = split_described(body)
        source = self._inputs.get(address)
        if source is None:
            events = unpack_events(Route.parse(address, schema=Schema.bytes()), packed)
            reason = "it is from an input that this version does not have"
            pieces = [Piece(events, reason, description, unknown_input=side_input)]
        else:
            pieces = converted_pieces(unpack_events(source, packed), description)
        if pieces[0].unusable and self._context.counters_of("shuffle").get("version") != self._version:
            # Another version runs the shuffle, or did so last. If that one is rolled back, the events are given up or passed over.
            route = pieces[0].events[0].route.text
            raise waiting_for_program(route, f"it cannot use an event of {route}: {pieces[0].unusable}")
        return pieces
