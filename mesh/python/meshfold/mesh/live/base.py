"""`Bridge`: the base of both directions, with state and readiness."""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any, Literal, TypeVar, get_args

from meshfold.core import Route
from meshfold.core.concurrency.tasks import end_jobs
from meshfold.core.errors import TransportTimeout, WiringError
from meshfold.mesh.base.forks import check_process
from meshfold.mesh.base.reply import Reply

__all__ = ("Bridge", "Level")

T = TypeVar("T")
Level = Literal["queued", "durable", "stored", "replicated"]
LEVELS = get_args(Level)
State = Literal["starting", "ready", "failed", "closed"]


class Bridge(ABC):
    """A route between this graph and the mesh. Made by `Node.share` and `Node.read`.

    Contract `at_most_once`: an event arrives once or never, and events of one incarnation of a producer arrive in order. The
    reader counts every lost event as `dropped(link_loss)`. The other contracts store events: see `Node.share`.
    """

    def __init__(self, route: Route[Any], loop: asyncio.AbstractEventLoop) -> None:
        self.route = route
        self._loop = loop
        self._pid = os.getpid()
        self._state: State = "starting"
        self._failure: BaseException | None = None
        self._ready = asyncio.Event()
        self._jobs: set[asyncio.Task[None]] = set()

    @property
    def state(self) -> State:
        """`starting`, `ready`, `failed` or `closed`."""
        return self._state

    @property
    @abstractmethod
    def counters(self) -> dict[str, Any]:
        """Events that were delivered and lost, by reason."""

    def ready(self, timeout: float = 5.0) -> Reply[Bridge]:
        """Wait until the bridge can move events: `await bridge.ready()`, or `.result()` outside the node's event loop.

        :param timeout: seconds
        :raises TransportTimeout: if it is not ready in time
        :raises MeshfoldError: the error that made the bridge fail, such as `GrantDenied`
        """
        return self._reply(self._wait_ready(timeout))

    def reached(self, level: Level, timeout: float | None = 30.0) -> Reply[None]:
        """Wait until all events that were published on this durable route before the call have come so far.

        An error does not withdraw events: those that were not dropped are stored as soon as that is possible.

        :param level: `queued` on this node's disk, `durable` at the broker too, `stored` in the saved position of a named reader,
            `replicated` at another site
        :param timeout: seconds; None waits without limit
        :raises TransportTimeout: if they have not in time; the message says what they wait for
        :raises StoreUnavailable: if this node's disk or the broker's store is full
        :raises QueueFull: once, if events were dropped before the outbox
        :raises GrantDenied: if this node does not own the route any more
        :raises Fenced: if the route has a writer with a newer token
        :raises ConfigError: if the server has no JetStream
        :raises WiringError: if the level is unknown, or this is not the open bridge of a route that is shared durably
        """
        if level not in LEVELS:
            raise WiringError(f"{level!r} is not a level", fix=f"use {', '.join(LEVELS)}", item="level")
        check_process(self._pid)
        return self._reached(level, timeout)

    def _reached(self, level: Level, timeout_s: float | None) -> Reply[None]:
        raise WiringError(
            f"this bridge does not store {self.route.text}",
            fix='share it with contract="at_least_once"',
            item=self.route.text,
        )

    def _reply(self, work: Coroutine[Any, Any, T]) -> Reply[T]:
        check_process(self._pid, work)
        return Reply(work, self._loop)

    async def _wait_ready(self, timeout_s: float) -> Bridge:
        try:
            await asyncio.wait_for(self._ready.wait(), timeout_s)
        except TimeoutError:
            raise TransportTimeout(
                f"the bridge of {self.route.text} is not ready after {timeout_s} s",
                fix="is its other side running? `meshfold node ls` shows who is here",
                subject=self.route.text,
                timeout_s=timeout_s,
            ) from None
        if self._failure is not None:
            raise self._failure
        return self

    def _become_ready(self) -> None:
        if self._state == "starting":
            self._state = "ready"
            self._ready.set()

    def _recover(self) -> None:
        """Become ready, also after a failure whose cause has ended."""
        self._failure = None
        self._state = "ready"
        self._ready.set()

    def _fail(self, error: BaseException) -> None:
        self._failure = error
        self._state = "failed"
        self._ready.set()

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` in the node's event loop. An error makes the bridge fail, and `ready` raises it."""

        async def guarded() -> None:
            try:
                await work()
            except asyncio.CancelledError:
                raise
            except Exception as error:  # noqa: BLE001 - `ready` raises it
                self._fail(error)

        def begin() -> None:
            job = self._loop.create_task(guarded())
            self._jobs.add(job)
            job.add_done_callback(self._jobs.discard)

        self._loop.call_soon_threadsafe(begin)

    async def _stop_jobs(self) -> None:
        await end_jobs(self._jobs)

    def close(self) -> Reply[None]:
        """Close the bridge. Events that were taken from the graph are sent first. Idempotent."""
        return self._reply(self._close())

    @abstractmethod
    async def _close(self) -> None: ...
