"""Implements the methods of `Node` that query stored events."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.durations import TimeBound, age_ns, bound_ns
from meshfold_core.errors import TooLarge, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.position import Position, parse_position
from meshfold_core.model.route import Route
from meshfold_core.text import encodable
from meshfold_mesh.node.lifecycle import NodeLifecycle
from meshfold_mesh.rpc.declared_routes import Asking, stored_route

if TYPE_CHECKING:
    from meshfold_core.history.encoded_events import DecodeEvents
    from meshfold_core.history.gap import Gap
    from meshfold_core.history.history import History
    from meshfold_mesh.durable.history.selection import Selection

__all__ = ("Exported", "export_history", "read_history", "read_latest", "route_of", "selection_of")


#: The maximum size of a history without pages. Each event needs a few hundred bytes in addition to its value.
EVENTS_MAX: Final = 2_000_000
#: An export writes a chunk when it has buffered this many events, or this many bytes of values.
CHUNK_EVENTS: Final = 65_536
CHUNK_BYTES: Final = 32 * 1024 * 1024

_log = get_logger("meshfold.mesh")


@dataclass(frozen=True, slots=True)
class Exported:
    """The result of `Node.export`."""

    events: int
    #: as in `History`
    gaps: tuple[Gap, ...]


async def route_of(node: Asking, r: Route[Any] | str) -> Route[Any]:
    """Return a route, or for an address the durable route as the mesh has it."""
    return await stored_route(node, Address.parse(r)) if isinstance(r, str) else r


async def read_latest[T](
    lifecycle: NodeLifecycle, route: Route[T], selection: Selection, timeout_s: float
) -> dict[FullKey, Event[T]]:
    """See `Node.latest`."""
    from meshfold_mesh.durable.history.latest import LatestSearch

    if not route.is_durable:
        raise WiringError(
            f"{route.text} is a live route, so it has no stored values",
            fix="declare it with retention= or latest=True, or use node.stream",
            item=route.text,
        )
    return await LatestSearch(
        await lifecycle.running().store.routes.value_scanner(route, timeout_s), selection
    ).run()


async def read_history[T](
    lifecycle: NodeLifecycle,
    route: Route[T],
    selection: Selection,
    bounds: tuple[TimeBound | None, TimeBound | None],
    cursor: str | None,
    limit: int | None,
    timeout_s: float,
    *,
    replaced: bool,
) -> History[T]:
    """Collect the events of a time span, or one page of them, in memory. See `Node.history`.

    :param bounds: `since` and `until` as they were written
    """
    from meshfold_core.history.encoded_events import EncodedEvents
    from meshfold_core.history.history import History
    from meshfold_mesh.durable.history.cursor import Cursor
    from meshfold_mesh.durable.history.reader import HistoryReader

    if limit is not None and (type(limit) is not int or limit < 1):
        raise WiringError(f"limit cannot be {limit!r}", fix="use a positive int", item="limit")
    events = EncodedEvents[T]()

    async def take(more: list[Event[Any]], share: float, decode: DecodeEvents | None) -> None:
        events.add(more, decode)
        if limit is None and len(events) > EVENTS_MAX:
            raise TooLarge(
                f"{route.text} has more than {EVENTS_MAX} events in this time range",
                fix="request a shorter range, read it in pages with limit=, or use `export`",
                item=route.text,
            )

    # An age is another time for each page, but the same query.
    ages = zip(("since", "until"), map(age_ns, bounds), strict=True)
    written: dict[str, Any] = {name: -age for name, age in ages if age is not None}
    query = selection._replace(**written)
    progress = Cursor() if cursor is None else Cursor.decode(cursor, route, query)
    scanner = await lifecycle.running().store.routes.value_scanner(route, timeout_s)
    # A whole history is in memory, so it needs no pass that collects the corrections in advance.
    is_raw = limit is None and cursor is None and not replaced
    reader = HistoryReader(scanner, selection, progress, limit, replaced=replaced, is_raw=is_raw)
    gaps = await reader.run(take)
    kept = reader.versions.select(list(events)) if is_raw and reader.versions else events
    history = partial(History[T], route, kept, payloads=lifecycle.graph.payloads, replaced=replaced)
    if gaps is None:
        return history(cursor=progress.encode(route, query, scanner.log.format_level))
    losses = [gap for gap in gaps if gap.reason != "not_measured"]
    # The HTTP API reads pages, and its clients must not fill the log.
    if losses and limit is None:
        more = f", and there are {len(losses) - 1} more gaps" if len(losses) > 1 else ""
        _log.warning("the history of %s may be incomplete: %s%s", route.text, losses[0], more)
    return history(gaps)


async def export_history(
    lifecycle: NodeLifecycle,
    route: Route[Any],
    path: Path,
    selection: Selection,
    progress: Callable[[int, float], object] | None,
    timeout_s: float,
    *,
    replaced: bool,
) -> Exported:
    """Write the events of a time span to a file, in chunks. See `Node.export`."""
    from meshfold_core.history.writer import HistoryWriter

    with HistoryWriter(path, route, replaced=replaced) as writer:
        chunks = _Chunks(writer.write, progress)
        gaps = await lifecycle.running().inspector.read_history(
            route, selection, chunks.take, timeout_s, replaced=replaced
        )
        await chunks.flush()
        await uninterrupted(asyncio.to_thread(writer.finish, gaps))
    return Exported(chunks.events, tuple(gaps))


class _Chunks:
    """Buffers events, and writes them in chunks from a thread so that the event loop is not blocked."""

    def __init__(
        self, write: Callable[[list[Event[Any]]], None], progress: Callable[[int, float], object] | None
    ) -> None:
        self._write = write
        self._progress = progress
        self._waiting: list[Event[Any]] = []
        self._waiting_bytes = 0
        self.events = 0

    async def take(self, events: list[Event[Any]], share: float, _: object) -> None:
        self.events += len(events)
        self._waiting += events
        self._waiting_bytes += sum(map(attrgetter("payload_size"), events))
        if len(self._waiting) >= CHUNK_EVENTS or self._waiting_bytes >= CHUNK_BYTES:
            await self.flush()
        if self._progress is not None:
            self._progress(self.events, share)

    async def flush(self) -> None:
        await uninterrupted(asyncio.to_thread(self._write, self._waiting))
        self._waiting = []
        self._waiting_bytes = 0


def selection_of(since: Position | None, until: TimeBound | None, key: object, device: object) -> Selection:
    """Validate the conditions of a query."""
    from meshfold_mesh.durable.history.selection import Selection

    since_ns = None if since is None else parse_position(since, ("first", "time")).event_time_ns
    until_ns = None if until is None else bound_ns(until, "until")
    if since_ns is not None and until_ns is not None and until_ns < since_ns:
        raise WiringError(f"until={until} is before since={since}", fix="swap them", item="until")
    if not isinstance(key, str | None):
        raise WiringError(f"key cannot be {key!r}", fix="pass a str, as in `event.key`", item="key")
    if not isinstance(device, str | None):
        raise WiringError(
            f"device cannot be {device!r}", fix="pass a str, as in `event.device`", item="device"
        )
    for name, text in (("key", key), ("device", device)):
        if text and text != encodable(text):
            raise WiringError(f"{name} contains a lone surrogate, which no event has", item=name)
    return Selection(since_ns, until_ns, key, device)
