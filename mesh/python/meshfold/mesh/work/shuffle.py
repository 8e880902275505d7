"""Partitioned work: the shuffle reads the inputs, and sends each event to the inbox of the partition that has its key.

An event of an inbox is `bytes sent to this inbox so far u64 | tag of the input route 8 | length 4 | description of its schema |
packed events`. The packed events keep their ids, and each partition gets the events of all inputs in the order of the store.
"""

from __future__ import annotations

import json
import logging
import struct
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from meshfold._native import pack_events, partition_events, plain_scalar
from meshfold.core import Event, Route
from meshfold.core.errors import WiringError
from meshfold.core.model.async_functions import require_plain
from meshfold.core.operators.expressions import Expr
from meshfold.mesh.member.work_names import TaskName
from meshfold.mesh.work.operators_task import OperatorsTask, OperatorWiring
from meshfold.mesh.work.packed import described, unpack_described
from meshfold.mesh.work.records import OutputBatch
from meshfold.mesh.work.task import FRAME_BYTES, STATE_BYTES_MAX, Task, TaskContext, TaskSpec

__all__ = ("Key", "partitioned_specs")

_log = logging.getLogger("meshfold.mesh")

#: How the key of an event is found: by an expression, by a function of the value, or None for `event.key`.
Key = Expr | Callable[[Any], str | int] | None

PARTITIONS_MAX: Final = 64
#: The shuffle waits while a partition is so many bytes behind. So an inbox never overflows.
WINDOW_BYTES: Final = 2 * 1024 * 1024
#: It also waits for a commit when it has so many bytes for all partitions.
COMMIT_BYTES: Final = 1024 * 1024
_HEAD: Final = struct.Struct(">Q8s")


def partitioned_specs(
    name: str, wiring: OperatorWiring, keys: Mapping[Route[Any], Key], partitions: int, state_bytes: int
) -> list[TaskSpec]:
    """Return the shuffle and the partitions of a work.

    :raises WiringError: for a number of partitions out of range, or a key of a route that the work does not read
    """
    require_plain("partitioned work", *keys.values())
    if not 1 <= partitions <= PARTITIONS_MAX:
        raise WiringError(
            f"{name} cannot have {partitions} partitions", fix=f"use 1 to {PARTITIONS_MAX}", item="partitions"
        )
    if not keys or not keys.keys() <= set(wiring.inputs):
        reads = ", ".join(route.text for route in wiring.inputs)
        raise WiringError(f"{name} must be partitioned by a route that it reads: {reads}", item="route")
    names = [TaskName(name, str(number)) for number in range(partitions)]
    shape = f"work with {partitions} partitions"
    shuffle = TaskSpec(
        TaskName(name, "shuffle"),
        partial(_Shuffle, keys=keys, partitions=names, unread=[deque[_Sent]() for _ in names]),
        wiring.inputs,
        tuple(task.inbox for task in names),
        (),
        shape,
        # An input without a key is copied for each partition.
        min(STATE_BYTES_MAX, state_bytes + COMMIT_BYTES * partitions * (len(keys) < len(wiring.inputs))),
    )
    make = partial(_Partition, wiring=wiring)
    return [
        shuffle,
        *(
            TaskSpec(task, make, (task.inbox,), wiring.outputs, wiring.routes, shape, state_bytes)
            for task in names
        ),
    ]


class _Sent(NamedTuple):
    incarnation: bytes
    #: the partition has read the output when it reports this offset
    offset: int
    output: OutputBatch


class _Shuffle(Task):
    """:param unread: what this node has sent to each partition, and may have to send again. It outlives a term"""

    def __init__(
        self,
        context: TaskContext,
        keys: Mapping[Route[Any], Key],
        partitions: Sequence[TaskName],
        unread: list[deque[_Sent]],
    ) -> None:
        self._context = context
        self._keys = keys
        self._inboxes = [partition.inbox for partition in partitions]
        self._uncommitted = 0
        self._unread = unread
        self._saved: list[int] = []
        #: bytes by partition: sent, and no longer in its inbox
        self._sent = [0] * len(partitions)
        self._done = [0] * len(partitions)
        if context.saved:
            self._sent, self._done = msgspec.msgpack.decode(
                context.saved["offsets"], type=tuple[list[int], list[int]]
            )

    def has_room(self) -> bool:
        for number, done in enumerate(self._done):
            self._done[number] = max(done, self._context.counters_of(str(number)).get("offset", 0))
            unread = self._unread[number]
            incarnation = self._context.graph.incarnation
            while unread and (unread[0].offset <= self._done[number] or unread[0].incarnation != incarnation):
                unread.popleft()
        behind = max(sent - done for sent, done in zip(self._sent, self._done, strict=True))
        return behind < WINDOW_BYTES and self._uncommitted < COMMIT_BYTES

    def committed(self, outputs: list[OutputBatch]) -> None:
        for inbox, unread, offset in zip(self._inboxes, self._unread, self._saved, strict=True):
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

    def take(self, route: Route[Any], events: list[Event[Any]]) -> None:
        self._context.counters["read"] += len(events)
        for number, (count, packed) in enumerate(self._split(route, events)):
            if count:
                body = described(route, packed)
                self._sent[number] += len(body) + FRAME_BYTES
                self._uncommitted += len(body)
                head = _HEAD.pack(self._sent[number], route.tag)
                self._context.graph.publish(self._inboxes[number], head + body)

    def _split(self, route: Route[Any], events: list[Event[Any]]) -> list[tuple[int, bytes]]:
        if route not in self._keys:
            return [(len(events), pack_events(events))] * len(self._inboxes)
        by = self._keys[route]
        form = json.dumps(by.form) if isinstance(by, Expr) else None
        keys = None if by is None or isinstance(by, Expr) else [_key_of(event, by) for event in events]
        parts = partition_events(events, len(self._inboxes), route.schema.kind, form, keys)
        if missing := len(events) - sum(count for count, _ in parts):
            if not self._context.counters["no_key"]:
                _log.warning("%s drops events of %s that have no key", self._context.graph.name, route.text)
            self._context.counters["no_key"] += missing
        return parts

    def save(self) -> dict[str, bytes]:
        self._uncommitted = 0
        self._saved = list(self._sent)
        return {"offsets": msgspec.msgpack.encode((self._sent, self._done))}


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
    def __init__(self, context: TaskContext, wiring: OperatorWiring) -> None:
        super().__init__(context, wiring)
        self._inputs = {route.tag: route for route in wiring.inputs}

    def take(self, route: Route[Any], events: list[Event[Any]]) -> None:
        for event in events:
            data = event.value
            self._counters["offset"], tag = _HEAD.unpack_from(data)
            if (source := self._inputs.get(tag)) is None:
                # The shuffle runs another version of the work, which has this input.
                self._counters["refused"] += 1
            else:
                unpacked, refused = unpack_described(source, data[_HEAD.size :])
                if refused:
                    self._counters["refused"] += refused
                super().take(source, unpacked)
