"""`ReaderWindow`: backpressure from a reader of a stored route to its producer.

The producer asks the reader how far it has come. So neither keeps a state that a restart or a lost message could spoil.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from meshfold._native import between_turns
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import MeshfoldError
from meshfold.core.flow.notes import RemoteReader
from meshfold.core.model.policy import FlowPolicy
from meshfold.mesh.live import Bridge
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.node_queries import DURABLE_POSITION, AskPosition
from meshfold.mesh.rpc.requester import Requester
from meshfold.security import Identity

__all__ = ("ReaderWindow",)

#: Seconds between two looks at the window: while the reader keeps up with a busy producer, and otherwise.
BUSY_S: Final = 0.005
LOOK_S: Final = 0.05
#: Seconds between two queries while the window has room, or the reader has not moved for so long.
QUIET_S: Final = 1.0
#: A full window lets one event through after so many seconds if the reader finds nothing to read. The others may have expired.
PROBE_S: Final = 10.0


class ReaderWindow:
    """Makes producers of a route wait while `capacity` of its events have not entered the graph of a reader.

    :param find: asks the voters for the reader, if this node has not heard of it
    :param share: the bridge that stores the route
    :param reader: the name of the reading node
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        scope: Scope,
        requester: Requester,
        find: Callable[[], Awaitable[Identity | None]],
        share: Bridge,
        reader: str,
        capacity: int,
    ) -> None:
        self._me = me
        self._trust = trust
        self._requester = requester
        self._share = share
        self._find = find
        self._reader = reader
        self._capacity = capacity
        self._scope = scope
        self._job: asyncio.Task[object] | None = None
        self._waits = 0
        graph = me.graph
        flow = FlowPolicy("propagate", overflow="block")
        # The tap only holds the credit. It has the events after the number `_taken`.
        self._tap, self._taken = between_turns(
            graph,
            lambda: (
                graph.links.tap(share.route, capacity=capacity, flow=flow, own=True, on_ready=self._on_ready),
                graph.flow.published(share.route),
            ),
        )
        self._tap.tell_credit(self._credit)

    def _credit(self) -> list[RemoteReader]:
        most = self._capacity
        used = self._tap.pending
        return [
            RemoteReader(self._reader, most, self._taken + most, used, max(most - used, 0), None, self._waits)
        ]

    def _on_ready(self) -> None:
        # Called in the publisher's thread.
        self._scope.call_soon_threadsafe(self._wake)

    def _wake(self) -> None:
        if not self._scope.closing and (self._job is None or self._job.done()):
            self._job = self._scope.isolate(f"asking {self._reader} for its position", self._run())

    async def _run(self) -> None:
        """Return credit, until the reader has everything."""
        now = self._scope.loop.time
        pause = BUSY_S
        asked = moved = now()
        while True:
            await asyncio.sleep(pause)
            if not self._tap.pending or self._share.state == "closed":
                return
            pause = min(2 * pause, LOOK_S)
            urgent = 2 * self._tap.pending >= self._capacity and asked - moved < QUIET_S
            if urgent or now() - asked >= QUIET_S:
                seq = await self._position(probe=now() - moved >= PROBE_S)
                asked = now()
                if seq > self._taken:
                    self._release(seq)
                    moved = asked
                    pause = BUSY_S

    async def _position(self, *, probe: bool) -> int:
        """Return the last event that no longer needs credit."""
        route = self._share.route
        answer = None
        identity = self._trust.directory.by_name(self._reader, self._trust.book.policy.revoked)
        asked = AskPosition(route.address, self._me.graph.incarnation)
        try:
            if identity := identity or await self._find():
                answer = await self._requester.ask(identity, DURABLE_POSITION, asked)
        except MeshfoldError:
            answer = None
        full = self._tap.pending >= self._capacity
        if answer is None or answer.seq is None:
            if full:
                self._scope.report("full", f"{route.text} waits until {self._reader} reads it")
            return 0
        self._scope.clear("full")
        lost = (
            probe
            and full
            and answer.idle
            and not (self._share.counters["unsent"] or self._share.counters["pending"])
        )
        return max(answer.seq, self._taken + bool(lost))

    def _release(self, seq: int) -> None:
        self._waits += self._tap.pending >= self._capacity
        seq = min(seq, self._taken + self._tap.pending)
        while self._taken < seq and (batch := self._tap.drain(seq - self._taken)) is not None:
            self._taken = batch.last_seq

    async def freeze(self) -> None:
        """Return no more credit."""
        await self._scope.close()

    def close(self) -> None:
        """Stop holding producers up. Call `freeze` first."""
        # The events are stored, so they must not count as dropped.
        self._release(self._taken + self._tap.pending)
        self._tap.close()
