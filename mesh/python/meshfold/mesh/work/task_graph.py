"""The graph of a task, with what must continue after a takeover: its clock, its event numbers and its counters."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from meshfold._native import declare, guard_batch, known_routes, published, restore
from meshfold.consensus import Token
from meshfold.core import Graph, Route, Schema
from meshfold.core.errors import StoreDamaged, TooLarge, WiringError
from meshfold.core.links.tap import Tap
from meshfold.core.ports import Clock
from meshfold.mesh.store import Origin
from meshfold.mesh.work.records import OutputBatch
from meshfold.mesh.work.task import TaskContext, TaskSpec

__all__ = ("TaskGraph", "TaskHead")

#: Events that a task may publish on one route between two commits.
OUTPUT_EVENTS_MAX: Final = 1 << 20
BATCH_EVENTS_MAX: Final = 4096
BATCH_BYTES_MAX: Final = 512 * 1024
_HEAD: Final = "head"


class TaskHead(msgspec.Struct, array_like=True):
    """The part of the state that every task has."""

    shape: str
    incarnation: bytes
    steady_ns: int
    #: in the inputs; empty before the first event
    position: bytes = b""
    #: the last event number of each route, in the order in which the graph got to know them
    numbers: dict[str, int] = {}
    counters: dict[str, int] = {}
    #: of the store, at the start of the term
    generation: str = ""

    @classmethod
    def of(cls, spec: TaskSpec, saved: Mapping[str, bytes], wall_ns: int) -> TaskHead:
        """Return the head of a saved state, or that of a new task.

        :raises WiringError: if the state is that of another kind of work
        :raises StoreDamaged: if it has no valid head
        """
        if not saved:
            return cls(spec.shape, os.urandom(8), wall_ns)
        try:
            head = msgspec.msgpack.decode(saved.get(_HEAD, b""), type=cls)
        except msgspec.MsgspecError as error:
            path = spec.name.journal.text
            raise StoreDamaged(f"the state in {path} is not valid: {error}", path=path, offset=0) from None
        if head.shape != spec.shape:
            raise WiringError(
                f"the saved state of {spec.name.work} is that of {head.shape}, not of {spec.shape}",
                fix="declare it as before, or under a new name",
                item=spec.name.work,
            )
        return head


class _SteppedClock:
    """Moves only between the steps of a task, so that no timer fires while the state is saved."""

    def __init__(self, source: Clock, steady_ns: int) -> None:
        self._source = source
        self._offset_ns = steady_ns - source.now()[1]
        # The steady time of a graph begins at the wall time that it reads first.
        self._now = steady_ns, steady_ns

    def now(self) -> tuple[int, int]:
        return self._now

    def step(self) -> int:
        wall_ns, mono_ns = self._source.now()
        self._now = wall_ns, mono_ns + self._offset_ns
        return self._now[1]


class TaskGraph:
    """A task in its graph, as of a commit."""

    def __init__(
        self,
        spec: TaskSpec,
        head: TaskHead,
        saved: Mapping[str, bytes],
        clock: Clock,
        counters_of: Callable[[str], Mapping[str, int]],
    ) -> None:
        self._spec = spec
        self.head = head
        self._clock = _SteppedClock(clock, head.steady_ns)
        origin = self.origin = Origin.logical(spec.name.election.encode(), head.incarnation)
        graph = Graph(
            name=spec.name.work, clock=self._clock, producer=origin.producer, incarnation=origin.incarnation
        )
        self.graph = graph
        self.counters = Counter(head.counters)
        self._clock.step()
        routes = self._declare_routes()
        # What a task publishes while it is made counts only the first time.
        self._taps = {} if saved else self._attach_taps()
        self.task = spec.make(TaskContext(graph, saved, self.counters, counters_of))
        if saved:
            for route, number in routes:
                restore(graph, route, [], number + 1)
            self._taps = self._attach_taps()

    def _declare_routes(self) -> list[tuple[Route[Any], int]]:
        """Declare the routes in their earlier order, because saved values refer to routes by index."""
        spec = self._spec
        known = {route.address: route for route in (*spec.inputs, *spec.outputs, *spec.routes)}
        routes = [
            (known.get(address) or Route.parse(f"work/removed/r{at}", schema=Schema.bytes()), number)
            for at, (address, number) in enumerate(self.head.numbers.items())
        ]
        for route, _ in routes:
            declare(self.graph, route)
        return [(route, number) for route, number in routes if route.address in known]

    def _attach_taps(self) -> dict[Route[Any], Tap]:
        links = self.graph.links
        return {route: links.tap(route, capacity=OUTPUT_EVENTS_MAX, own=True) for route in self._spec.outputs}

    @property
    def has_outputs(self) -> bool:
        """Whether events wait for a commit."""
        return any(tap.pending for tap in self._taps.values())

    def advance(self) -> float | None:
        """Move the clock to the present. Return the seconds until the next timer."""
        now_ns = self._clock.step()
        due = [at for at in (self.graph.advance(), self.task.advance()) if at is not None]
        return (min(due) - now_ns) / 1e9 if due else None

    def capture(self, position: bytes, token: Token) -> tuple[dict[str, bytes], list[OutputBatch]]:
        """Return the state, and take the outputs that belong to it.

        :raises TooLarge: if there were too many outputs
        :raises WiringError: if the state cannot be saved
        """
        parts = self.task.save()
        head = self.head
        outputs = [batch for route, tap in self._taps.items() for batch in self._drain(route, tap, token)]
        head.steady_ns = self._clock.now()[1]
        head.position = position
        head.counters = dict(self.counters)
        head.numbers = {route.address: published(self.graph, route) for route in known_routes(self.graph)}
        return parts | {_HEAD: msgspec.msgpack.encode(head)}, outputs

    def _drain(self, route: Route[Any], tap: Tap, token: Token) -> list[OutputBatch]:
        if tap.counters().dropped:
            raise TooLarge(
                f"{self._spec.name.work} published more than {OUTPUT_EVENTS_MAX} events on {route.text} at once",
                fix="emit fewer events for each input",
                item=route.text,
            )
        outputs: list[OutputBatch] = []
        while (batch := tap.drain(BATCH_EVENTS_MAX, BATCH_BYTES_MAX)) is not None:
            meta = guard_batch(batch.meta, f"fence {token}")
            outputs.append(
                OutputBatch(route.address, batch.first_seq, batch.count, meta, batch.payload, route.schema.id)
            )
            self.counters["published"] += batch.count
        return outputs
