"""The reader's side of credit-based flow control between nodes.

`CreditSender` advertises to producers how much the local readers of a route can accept.
It sends nothing unless a local reader applies backpressure. In that case, a producer receives credit:

- when it is first seen;
- when it has used half of its credit;
- when it has no credit left and a reader has freed capacity;
- after each of its heartbeats, which compensates for lost messages.
"""

import asyncio
import contextlib
import weakref
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import KeyMissing, TransportClosed
from meshfold_core.graph import Graph
from meshfold_core.links.inlet import Inlet
from meshfold_core.model.route import Route
from meshfold_mesh.protocol.records import Credit
from meshfold_native import when_room

__all__ = ("CreditSender",)

#: Seconds between two rounds of credit. Capacity that is freed in between is reported in one message.
PAUSE_S: Final = 0.002
#: Maximum number of producers of one route that receive credit.
PRODUCERS_MAX: Final = 1024

_Producer = tuple[bytes, bytes]


#: More bytes than any reader accepts.
NO_LIMIT: Final = 2**63


class _Granted(msgspec.Struct):
    """The last credit of a producer, and the payload bytes received from it since."""

    at: int
    events: int
    size: int | None
    received: int = 0


class CreditSender:
    """Sends credit to the producers of one route. Call every method in the node's event loop.

    :param scope: when it closes, the producers are notified that this reader no longer limits them
    :param send: sends one credit message
    :param with_payloads: whether the bridge reads payloads, so that their bytes are limited, too
    """

    def __init__(
        self,
        graph: Graph,
        route: Route[Any],
        inlet: Inlet,
        *,
        scope: Scope,
        send: Callable[[Credit], Awaitable[None]],
        with_payloads: bool,
    ) -> None:
        self._graph = graph
        self._route = route
        self._inlet = inlet
        self._scope = scope
        self._send = send
        self._with_payloads = with_payloads
        self._granted: dict[_Producer, _Granted] = {}
        self._due: set[_Producer] = set()
        self._wake = asyncio.Event()
        self._started = False
        self._waits_for_room = False
        #: credit messages sent
        self.sent = 0
        inlet.on_credit(partial(_on_room, weakref.ref(self)))
        scope.defer(self._release)

    def received(self, producer: bytes, incarnation: bytes, payload_bytes: int) -> None:
        """Record that events of a producer were received."""
        key = producer, incarnation
        granted = self._granted.get(key)
        if granted is not None:
            granted.received += payload_bytes
        elif self._inlet.window() is None:
            return
        self._update(key)

    def heartbeat(self, producer: bytes, incarnation: bytes) -> bool:
        """Resend a producer's credit after its heartbeat was applied. Return whether it gets credit."""
        key = producer, incarnation
        limited = key in self._granted or self._inlet.window() is not None
        if limited:
            self._schedule(key)
        return limited

    def _window(self) -> tuple[int, int | None] | None:
        window = self._inlet.window()
        return window if window is None or self._with_payloads else (window[0], None)

    def ended(self, producer: bytes, incarnation: bytes) -> None:
        """Discard the state of a producer whose incarnation has ended."""
        self._granted.pop((producer, incarnation), None)
        self._due.discard((producer, incarnation))

    def _update(self, key: _Producer) -> None:
        """Send credit to a producer if that would increase its credit significantly."""
        granted = self._granted.get(key)
        window = self._window()
        if granted is None or window is None:
            self._schedule(key)
            return
        events, size = window
        at = self._inlet.last_seq(*key)
        more = at + events - granted.at - granted.events
        bytes_left = NO_LIMIT if granted.size is None else granted.size - granted.received
        more_bytes = 0 if size is None or granted.size is None else size - bytes_left
        spent = at >= granted.at + granted.events or bytes_left <= 0
        if (
            (spent and (more > 0 or more_bytes > 0))
            or more * 2 > granted.events
            or granted.size is not None
            and more_bytes * 2 > granted.size
        ):
            self._schedule(key)
        elif spent:
            self._wait_for_room()

    def _wait_for_room(self) -> None:
        """Update the credit when a reader has consumed an event."""
        # While the inlet holds events, it invokes the callback itself.
        if not self._waits_for_room and not self._inlet.held:
            self._waits_for_room = True
            when_room(self._graph, partial(_on_room, weakref.ref(self)), self._route, 1)

    def on_room(self) -> None:
        """Schedule a credit update, because readers have freed capacity. Thread-safe."""
        self._scope.call_soon_threadsafe(self._update_all)

    def _update_all(self) -> None:
        self._waits_for_room = False
        for key in list(self._granted):
            self._update(key)

    def _schedule(self, key: _Producer) -> None:
        self._due.add(key)
        if not self._started:
            self._started = True
            self._scope.when("sending credit", self._wake, self._send_due)
        self._wake.set()

    async def _send_due(self) -> None:
        due = self._due
        self._due = set()
        for key in sorted(due):
            await self._send_credit(key)
        await asyncio.sleep(PAUSE_S)

    async def _send_credit(self, key: _Producer) -> None:
        window = self._window()
        if window is None:
            if self._granted.pop(key, None) is not None:
                await self._deliver(Credit(*key, 0, None))
            return
        if key not in self._granted and len(self._granted) >= PRODUCERS_MAX:
            return
        events, size = window
        at = self._inlet.last_seq(*key)
        self._granted[key] = _Granted(at, events, size)
        if events == 0 or size == 0:
            self._wait_for_room()
        await self._deliver(Credit(*key, at, events, size))

    async def _deliver(self, credit: Credit) -> None:
        # If sending fails, the credit is sent again after the next heartbeat.
        with contextlib.suppress(TransportClosed, KeyMissing):
            await self._send(credit)
            self.sent += 1

    async def _release(self) -> None:
        granted = self._granted
        self._granted = {}
        for key in granted:
            await self._deliver(Credit(*key, 0, None))


def _on_room(reference: weakref.ref[CreditSender]) -> None:
    """Notify the sender. This runs in the thread of the reader that freed capacity."""
    if (sender := reference()) is not None:
        sender.on_room()
