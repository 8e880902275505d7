"""Turns the events of a route into the write requests of a source.

Invariant: only the newest event of a key is requested, and only while it is younger than the stated age. An
event is requested again only if the answer was that nothing was written.
"""

import asyncio
import time
from datetime import timedelta
from typing import Any, Final, NamedTuple

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Backoff
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_mesh.node import Node

__all__ = ("FollowedRoute", "SetpointFollower")

#: The most keys that are remembered, and the most events that are merged at once.
KEYS_MAX: Final = 4096
#: The events of a backlog arrive within this time, so that only the last of each key is written.
LINGER_S: Final = 0.1
_BACKOFF: Final = Backoff(0.25, 5.0)


class FollowedRoute(NamedTuple):
    """Where the setpoints of a source come from, and its request route."""

    route: Route[Any]
    max_age_ns: int
    request: Route[Any]


class SetpointFollower:
    """Runs until `close`. A setpoint that is not applied is a problem until a later one of its key is."""

    def __init__(self, node: Node, source: str, followed: FollowedRoute) -> None:
        self._node = node
        self._source = source
        self._followed = followed
        self._scope = Scope("gateway", node.bridge.graph.problems)
        #: by key: the time of its newest event
        self._newest_ns = BoundedDict[str | None, int](KEYS_MAX)
        #: by key: that event, until it is settled
        self._wanted: dict[str | None, Event[Any]] = {}
        self._problems: set[str | None] = set()
        is_stored = followed.route.has_history
        since = timedelta(microseconds=followed.max_age_ns // 1000) if is_stored else None
        handle = node.on(
            followed.route,
            name=f"{source}-setpoints",
            batch=KEYS_MAX,
            linger=LINGER_S,
            since=since,
            corrections=is_stored,
        )
        self._handler = handle(self._take)

    async def close(self) -> None:
        """Stop. Setpoints that still wait for the device are dropped."""
        await self._handler.close()
        await self._scope.close()

    async def _take(self, events: list[Event[Any]]) -> None:
        self._scope.call_soon_threadsafe(lambda: self._merge(events))

    def _merge(self, events: list[Event[Any]]) -> None:
        now_ns = time.time_ns()
        for event in events:
            key = event.key
            is_recomputed = Taint.STATE_RECOMPUTED in event.taints
            # Of two events with the same time, the later one wins, unless it only repeats a result.
            if event.time < self._newest_ns.get(key, event.time - 1) + is_recomputed:
                continue
            if event.time - now_ns > self._followed.max_age_ns:
                self._report(key, "its time is in the future")
            elif is_recomputed:
                self._report(key, "it was computed by a rewind")
            elif key in self._wanted or len(self._wanted) < KEYS_MAX:
                self._newest_ns[key] = min(event.time, now_ns)
                if key not in self._wanted:
                    self._scope.spawn("writing a setpoint", self._settle(key))
                self._wanted[key] = event

    async def _settle(self, key: str | None) -> None:
        """Request the newest event of a key, until it is written or too old."""
        delays = _BACKOFF.delays()
        reason = "it has arrived too late"
        while True:
            event = self._wanted[key]
            is_young = time.time_ns() - event.time < self._followed.max_age_ns
            outcome = await self._request(event) if is_young else reason
            if outcome == "refused":
                reason = "it was refused, for example by an offline device; the node's log says why"
                await asyncio.sleep(next(delays))
                continue
            self._report(key, outcome)
            if self._wanted[key] is event:
                del self._wanted[key]
                return
            reason = "it has arrived too late"

    async def _request(self, event: Event[Any]) -> str:
        """Return `refused` if nothing was written, an empty string if it was, and otherwise the reason."""
        if event.withdrawn:
            return "it was withdrawn, but the device keeps the value that it has"
        try:
            response = await self._node.request(
                self._followed.request, event.value, key=event.key, parents=[event]
            )
        except MeshfoldError as error:
            return "refused" if error.fields.get("may_have_run") is False else error.what
        return {"refused": "refused", "taken": "the device has not confirmed it"}.get(response.state, "")

    def _report(self, key: str | None, reason: str) -> None:
        name = f"setpoint {key!r:.100} of {self._source}"
        if not reason:
            self._problems.discard(key)
            self._scope.clear(name)
        elif key in self._problems or len(self._problems) < KEYS_MAX:
            self._problems.add(key)
            self._scope.report(name, f"the {name} was not applied: {reason}")
