"""The public classes `Bridge`, `Publisher` and `Subscriber`, which are the base classes of all bridges."""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, Literal, Self, get_args

from meshfold_core.concurrency.scope import Scope
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.route import Route
from meshfold_mesh.base.forks import check_process
from meshfold_mesh.base.reply import DeferredReply, Reply
from meshfold_mesh.base.supervised import Supervised

__all__ = ("Bridge", "Level", "Publisher", "Subscriber")

Level = Literal["local", "broker", "processed", "replicated"]
LEVELS = get_args(Level)


class Bridge(Supervised, ABC):
    """A handle for a route that flows between the local graph and the mesh.

    It is the base class of `Publisher` and `Subscriber`. `Node.source` also returns one.

    On a live route, delivery is at most once, and the events from one run of a producer arrive in order. The
    reader counts every lost event as `dropped(link_loss)`. A durable route stores its events.
    """

    #: Why the bridge receives no events, if the node has determined the cause.
    hint = ""

    def __init__(self, route: Route[Any], parent: Scope, what: str = "") -> None:
        super().__init__(parent, what or f"the bridge of {route.text}")
        self.route = route
        self._pid = os.getpid()

    @property
    @abstractmethod
    def counters(self) -> dict[str, Any]:
        """The number of delivered events, and the number of dropped events by reason."""

    def ready(self, timeout: Duration = 5.0) -> Reply[Self]:
        """Wait until the bridge is ready to transfer events.

        Use `await bridge.ready()`, or `bridge.ready().result()` outside the node's event loop. For a shared
        route, the call does not wait while the mesh is unreachable: the route accepts events and buffers them
        in memory or in its outbox.

        :param timeout: how long to wait, in seconds or as a duration such as `"5s"`
        :raises TransportTimeout: if the bridge is not ready in time
        :raises WiringError: if the bridge was closed
        :raises Exception: the error that caused the bridge to fail, such as `GrantDenied`
        """
        timeout = to_seconds(timeout, "timeout")
        return self._reply(self._wait_ready(timeout))

    def _reply[T](self, work: Coroutine[Any, Any, T]) -> Reply[T]:
        check_process(self._pid, work)
        return Reply(work, self._loop)

    def _why_not_ready(self) -> str:
        return self.hint or (
            "check that the node at its other end is running; `meshfold node ls` shows which nodes are online"
        )

    def close(self) -> Reply[None]:
        """Close the bridge. Events that it has already received from the graph are sent first. Idempotent."""
        return self._reply(self._scope.close())


class Subscriber(Bridge):
    """The bridge that publishes a route of the mesh in the local graph. `node.bridge.read` returns one."""


class Publisher(Bridge):
    """The bridge that forwards a route of the local graph to the mesh. `node.bridge.share` returns one."""

    def reached(self, level: Level, timeout: Duration | None = 30.0) -> Reply[None]:
        """Wait until all events published on this durable route before the call have reached a level.

        An error does not withdraw the events, so none is `retryable`. Those that were not dropped are stored
        as soon as possible, and you can call this method again.

        :param level: `local` (written to this node's disk), `broker` (also stored by the broker), `processed`
            (covered by the saved offset of a consumer) or `replicated` (stored at another site)
        :param timeout: how long to wait; None waits indefinitely
        :raises TransportTimeout: if the events do not reach the level in time; the message says what they are
            waiting for
        :raises StoreUnavailable: if this node's disk or the broker's store is full
        :raises QueueFull: once, if events were dropped before they reached the outbox
        :raises GrantDenied: if this node no longer owns the route
        :raises Fenced: if the route has a writer with a newer fencing token
        :raises ConfigError: if JetStream is not enabled on the server
        :raises WiringError: if the level is unknown, the publisher is closed, or the route is not shared as a
            durable route
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        if level not in LEVELS:
            raise WiringError(
                f"{level!r} is not an acknowledgement level", fix=f"use {', '.join(LEVELS)}", item="level"
            )
        check_process(self._pid)
        reply = self.wait_for_published(level, timeout)()
        return DeferredReply(lambda: reply, None, self._loop)

    def wait_for_published(self, level: Level, timeout_s: float | None) -> Callable[[], Reply[None]]:
        """Return a function that begins `reached` for the events published until now.

        It has the same errors, but they can be `retryable`.
        """
        raise WiringError(
            f"this bridge does not store {self.route.text}",
            fix='declare the route with retention="7d", and share it',
            item=self.route.text,
        )
