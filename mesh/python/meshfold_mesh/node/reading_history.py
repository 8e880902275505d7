"""`Node.history` and `Node.export`: the stored events of a span of time, in memory or in a file."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.durations import Duration, Instant, instant_ns, positive_ns
from meshfold_core.errors import TooLarge, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, check_route
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.node.declaring import Declares

if TYPE_CHECKING:
    from meshfold_core.history.gap import Gap
    from meshfold_core.history.history import History
    from meshfold_mesh.store.past_gaps import TimeSpan

__all__ = ("Exported", "ReadsHistory")

T = TypeVar("T")

#: The events that a history may have by default. Each takes some hundred bytes besides its value.
EVENTS_MAX: Final = 2_000_000
#: An export writes when it has so many events, or so many bytes of values.
CHUNK_EVENTS: Final = 65_536
CHUNK_BYTES: Final = 32 * 1024 * 1024

_log = get_logger("meshfold.mesh")


@dataclass(frozen=True, slots=True)
class Exported:
    """What `Node.export` has written."""

    events: int
    #: as in `History`
    gaps: tuple[Gap, ...]


class ReadsHistory(Declares):
    """A base of `Node`."""

    def history(
        self,
        r: Route[T],
        *,
        since: Instant | None = None,
        until: Instant | None = None,
        limit: int = EVENTS_MAX,
        timeout: Duration = "2m",
    ) -> Reply[History[T]]:
        """Return the stored events of a durable route whose own times are from `since` up to `until`,
        which is not included.

        It ends with what is stored at the call. Events that a producer has stored late are found, because all
        that is stored is read. They do not enter the graph. What is missing is in `gaps` of the result, and
        is logged as a warning.

        :param limit: the most events to hold in memory. `export` has no limit
        :param timeout: how long to wait for the next part
        :raises WiringError: if the route is not stored or keeps only its latest values,
            or `until` is before `since`
        :raises GrantDenied: without the right to read it,
            or if all its events of this time are from before that right
        :raises SchemaMismatch, DecodeError: if none of its events of this time fits the schema
        :raises TooLarge: if there are more than `limit`
        :raises TransportTimeout, NoQuorum: if the broker or the voters do not answer
        """
        span = _span_of(since, until)
        return self._reply(self._history(check_route(r), span, limit, positive_ns(timeout, "timeout") / 1e9))

    async def _history(self, route: Route[T], span: TimeSpan, limit: int, timeout_s: float) -> History[T]:
        from meshfold_core.history.history import History

        events: list[Event[T]] = []

        async def take(more: list[Event[Any]], share: float) -> None:
            events.extend(more)
            if len(events) > limit:
                raise TooLarge(
                    f"{route.text} has more than {limit} events in this time",
                    fix="ask for a shorter time, pass a higher limit=, or write them to a file with `export`",
                    item=route.text,
                )

        gaps = await self._running().store.routes.read_past(route, span, take, timeout_s)
        if gaps:
            more = f", and there are {len(gaps) - 1} more gaps" if len(gaps) > 1 else ""
            _log.warning("the history of %s may be incomplete: %s%s", route.text, gaps[0], more)
        return History(route, events, gaps)

    def export(
        self,
        r: Route[Any],
        path: str | Path,
        *,
        since: Instant | None = None,
        until: Instant | None = None,
        progress: Callable[[int, float], object] | None = None,
        timeout: Duration = "2m",
    ) -> Reply[Exported]:
        """Write what `history` would return to a file, as `History.save` does, without holding it in memory.

        The result has the number of `events`, and the `gaps`. After an error there is no new file.

        :param progress: is called often, with the number of events so far and the share of the store that is
            read, from 0 to 1
        :raises MeshfoldError: as `history` and `History.save`
        """
        span = _span_of(since, until)
        return self._reply(
            self._export(check_route(r), Path(path), span, progress, positive_ns(timeout, "timeout") / 1e9)
        )

    async def _export(
        self,
        route: Route[Any],
        path: Path,
        span: TimeSpan,
        progress: Callable[[int, float], object] | None,
        timeout_s: float,
    ) -> Exported:
        from meshfold_core.history.writer import HistoryWriter

        with HistoryWriter(path, route) as writer:
            chunks = _Chunks(writer.write, progress)
            gaps = await self._running().store.routes.read_past(route, span, chunks.take, timeout_s)
            await chunks.flush()
            await uninterrupted(asyncio.to_thread(writer.finish, gaps))
        return Exported(chunks.events, tuple(gaps))


class _Chunks:
    """Collects events, and writes many at once, in a thread."""

    def __init__(
        self, write: Callable[[list[Event[Any]]], None], progress: Callable[[int, float], object] | None
    ) -> None:
        self._write = write
        self._progress = progress
        self._waiting: list[Event[Any]] = []
        self._waiting_bytes = 0
        self.events = 0

    async def take(self, events: list[Event[Any]], share: float) -> None:
        self.events += len(events)
        self._waiting += events
        self._waiting_bytes += sum(event.payload_size for event in events)
        if len(self._waiting) >= CHUNK_EVENTS or self._waiting_bytes >= CHUNK_BYTES:
            await self.flush()
        if self._progress is not None:
            self._progress(self.events, share)

    async def flush(self) -> None:
        await uninterrupted(asyncio.to_thread(self._write, self._waiting))
        self._waiting = []
        self._waiting_bytes = 0


def _span_of(since: Instant | None, until: Instant | None) -> TimeSpan:
    from meshfold_mesh.store.past_gaps import TimeSpan

    since_ns = None if since is None else instant_ns(since, "since")
    until_ns = None if until is None else instant_ns(until, "until")
    if since_ns is not None and until_ns is not None and until_ns < since_ns:
        raise WiringError(f"until={until} is before since={since}", fix="exchange them", item="until")
    return TimeSpan(since_ns, until_ns)
