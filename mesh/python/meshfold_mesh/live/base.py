"""`Bridge`: the base of both directions, with state and readiness."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import Any, Literal, Self, TypeVar, get_args

from meshfold_core.concurrency.scope import Scope
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.route import Route
from meshfold_mesh.base.forks import check_process
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import Supervised

__all__ = ("Bridge", "Level", "Publisher")

T = TypeVar("T")
Level = Literal["local", "broker", "processed", "replicated"]
LEVELS = get_args(Level)


class Bridge(Supervised, ABC):
    """A route between this graph and the mesh. `Node.read` returns one, and `Node.share` a `Publisher`.

    On a live route an event arrives once or never, and events of one incarnation of a producer arrive in
    order. The reader counts every lost event as `dropped(link_loss)`. A durable route stores its events.
    """

    #: why it gets nothing, if its node has found that out
    hint = ""

    def __init__(self, route: Route[Any], parent: Scope, what: str = "") -> None:
        super().__init__(parent, what or f"the bridge of {route.text}")
        self.route = route
        self._pid = os.getpid()

    @property
    @abstractmethod
    def counters(self) -> dict[str, Any]:
        """Events that were delivered and lost, by reason."""

    def ready(self, timeout: Duration = 5.0) -> Reply[Self]:
        """Wait until the bridge can move events: `await bridge.ready()`,
        or `.result()` outside the node's event loop.

        A shared route does not wait for a mesh that is away.
        It takes events, and they wait in memory or in its outbox.

        :param timeout: how long to wait
        :raises TransportTimeout: if it is not ready in time
        :raises WiringError: if it was closed
        :raises Exception: the error that made the bridge fail, such as `GrantDenied`
        """
        timeout = to_seconds(timeout, "timeout")
        return self._reply(self._wait_ready(timeout))

    def _reply(self, work: Coroutine[Any, Any, T]) -> Reply[T]:
        check_process(self._pid, work)
        return Reply(work, self._loop)

    def _why_not_ready(self) -> str:
        return self.hint or "is its other side running? `meshfold node ls` shows who is here"

    def close(self) -> Reply[None]:
        """Close the bridge. Events that were taken from the graph are sent first. Idempotent."""
        return self._reply(self._scope.close())


class Publisher(Bridge):
    """The bridge that forwards a route of the local graph to the mesh. `Node.share` returns one."""

    def reached(self, level: Level, timeout: Duration | None = 30.0) -> Reply[None]:
        """Wait until all events that were published on this durable route before the call have come so far.

        An error does not withdraw events: those that were not dropped are stored as soon as that is possible.

        :param level: `local` on this node's disk, `broker` at the broker too, `processed` behind the saved
            offset of a consumer, `replicated` at another site
        :param timeout: how long to wait; None waits without limit
        :raises TransportTimeout: if they have not in time; the message says what they wait for
        :raises StoreUnavailable: if this node's disk or the broker's store is full
        :raises QueueFull: once, if events were dropped before the outbox
        :raises GrantDenied: if this node does not own the route any more
        :raises Fenced: if the route has a writer with a newer token
        :raises ConfigError: if the server has no JetStream
        :raises WiringError: if the level is unknown,
            or this is not the open bridge of a route that is shared durably
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        if level not in LEVELS:
            raise WiringError(f"{level!r} is not a level", fix=f"use {', '.join(LEVELS)}", item="level")
        check_process(self._pid)
        return self._reached(level, timeout)

    def _reached(self, level: Level, timeout_s: float | None) -> Reply[None]:
        raise WiringError(
            f"this bridge does not store {self.route.text}",
            fix='declare the route with retention="7d", and share it',
            item=self.route.text,
        )
