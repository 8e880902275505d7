"""Applies backpressure from an actor on another node to the output that it reads from the store.

The producer polls the reader for its offset, so neither side keeps state that a restart or a lost message
could corrupt.

A task reads all of its inputs in a single order. While it waits for one reader, it therefore blocks all of
its producers, and nodes could deadlock in a cycle. Each response lists the nodes that the reader is waiting
for. A producer that finds itself in that list opens its window, and the broker buffers the events. Neither
the acknowledgements of consumers nor the credit of live bridges would do: the former stop at the first gap,
and the latter ends when a reader is offline.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.flow.notes import RemoteReader
from meshfold_core.graph import Graph
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.protocol.node_queries import OffsetQuery

__all__ = ("ReaderWindow",)

#: Seconds between two checks of the window: while the reader keeps up with a busy producer, and otherwise.
BUSY_S: Final = 0.005
CHECK_S: Final = 0.05
#: Seconds between queries while the window has room, or after the reader has not advanced for this long.
QUIET_S: Final = 1.0
#: If the reader finds nothing to read, a full window admits one event after this many seconds, because the
#: earlier events may have expired.
PROBE_S: Final = 10.0


class ReaderWindow:
    """Withholds an output's credit while `capacity` of its events have not entered the reader's graph.

    :param graph: the task's graph, whose actors have not started yet
    :param reader: the name of the reading node
    """

    def __init__(
        self, context: RunContext, scope: Scope, graph: Graph, route: Route[Any], reader: str, capacity: int
    ) -> None:
        self._context = context
        self._scope = scope
        self._route = route
        self._reader = reader
        self._capacity = capacity
        self._query = OffsetQuery(route.address, graph.producer, graph.incarnation)
        self._has_events = asyncio.Event()
        self._waits = 0
        #: the reader, and the nodes that it waits for
        self.waits_for = [reader]
        # The tap only holds the credit. It has the events after the number `_taken`.
        self._taken = graph.flow.published(route)
        self._tap = graph.links.tap(
            route,
            capacity=capacity,
            flow=FlowPolicy("propagate", overflow="block"),
            own=True,
            on_ready=lambda: scope.call_soon_threadsafe(self._has_events.set),
        )
        self._tap.set_credit_callback(self._credit)

    @property
    def is_full(self) -> bool:
        """Whether the output has no credit."""
        return self._tap.pending >= self._capacity

    def _credit(self) -> list[RemoteReader]:
        most = self._capacity
        used = self._tap.pending
        return [
            RemoteReader(self._reader, most, self._taken + most, used, max(most - used, 0), None, self._waits)
        ]

    async def run(
        self, between_steps: asyncio.Lock, is_reading: Callable[[], bool], opened: Callable[[], object]
    ) -> None:
        """Return credit until cancelled.

        :param is_reading: returns whether the task takes further inputs
        :param opened: called after each return
        """
        now = self._scope.loop.time
        pause_s = BUSY_S
        asked = moved = now()
        while True:
            if not self._tap.pending:
                await self._has_events.wait()
                self._has_events.clear()
                pause_s = BUSY_S
                asked = moved = now()
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, CHECK_S)
            is_urgent = 2 * self._tap.pending >= self._capacity and asked - moved < QUIET_S
            if is_urgent or now() - asked >= QUIET_S:
                seq = await self._query_offset(is_reading, probe=now() - moved >= PROBE_S)
                asked = now()
                if seq > self._taken:
                    async with between_steps:
                        self._release(seq)
                    opened()
                    moved = asked
                    pause_s = BUSY_S

    async def _query_offset(self, is_reading: Callable[[], bool], *, probe: bool) -> int:
        """Return the last event that no longer needs credit."""
        answer = await self._context.ask_reader(self._reader, self._query)
        problem = f"window of {self._route.text} for {self._reader}"
        me = self._context.me.name
        others = [] if answer is None else answer.waits_for
        self.waits_for = [self._reader, *(name for name in others if name != me)]
        if answer is None or answer.seq is None:
            if self.is_full:
                self._scope.report(problem, f"{self._route.text} waits until {self._reader} reads it")
            return 0
        self._scope.clear(problem)
        if self.is_full and me in others and not is_reading():
            return self._taken + self._tap.pending
        return max(answer.seq, self._taken + (probe and self.is_full and answer.idle))

    def _release(self, seq: int) -> None:
        self._waits += self.is_full
        seq = min(seq, self._taken + self._tap.pending)
        while self._taken < seq and (batch := self._tap.drain(seq - self._taken)) is not None:
            self._taken = batch.last_seq
