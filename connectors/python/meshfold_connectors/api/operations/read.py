"""Returns the latest and the past events of a route, as JSON, CSV or Arrow."""

import asyncio
import contextlib
import io
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Any, Final

from starlette.responses import Response

from meshfold_connectors.api import messages
from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.messages import EventPage, HistoryQuery, LatestQuery
from meshfold_connectors.api.values import event_message, or_none, or_unset, time_ns
from meshfold_core.errors import GrantDenied, NoQuorum, TransportClosed, TransportTimeout
from meshfold_core.history.gap import Gap, time_text
from meshfold_core.history.writer import write_events
from meshfold_core.model.event import Event
from meshfold_core.model.keys import is_selected
from meshfold_core.model.position import parse_position
from meshfold_core.model.route import Route

__all__ = ("TABLE_TYPES", "follow_latest", "history", "latest", "read_live")

TABLE_TYPES: Final = {"csv": "text/csv", "arrow": "application/vnd.apache.arrow.file"}
TIMEOUT_S: Final = 30.0
#: The seconds that a gateway waits for the store, before it uses the values that it has published.
STORE_S: Final = 5.0


async def read_live(context: RequestContext, route: Route[Any]) -> None:
    """Wait until the node's graph has the values that the producers of a live route retain."""
    context.hold(route)
    await context.node.bridge.read(route).ready(TIMEOUT_S)


def follow_latest(
    context: RequestContext, route: Route[Any], device: str | None, key: str | None
) -> contextlib.aclosing[AsyncGenerator[tuple[list[Event[Any]], int]]]:
    """Return the latest values of a durable route and then their changes, each with the number missed."""
    is_own = route.address in context.services.routes.own
    inspector = context.node.diagnostics.inspector
    return contextlib.aclosing(
        inspector.follow_latest(route, TIMEOUT_S, device=device, key=key, offline=is_own)
    )


async def _latest_events(
    context: RequestContext, route: Route[Any], device: str | None, key: str | None
) -> Iterable[Event[Any]]:
    """Return the latest events of at least the selected keys."""
    node = context.node
    is_own = route.address in context.services.routes.own
    if not route.is_durable:
        await read_live(context, route)
    elif is_own and route.has_history:
        async with follow_latest(context, route, device, key) as batches:
            events, _ = await anext(batches)
            return events
    elif not (is_own and node.bridge.graph.flow.published(route)):
        return (await node.latest(route, device=device, key=key, timeout=TIMEOUT_S)).values()
    elif node.diagnostics.transport.connected:
        with contextlib.suppress(NoQuorum, TransportClosed, TransportTimeout):
            return (await node.latest(route, device=device, key=key, timeout=STORE_S)).values()
    return node.bridge.graph.latest_by_key(route).values()


async def latest(context: RequestContext, query: LatestQuery) -> EventPage | Response:
    """Return the latest event of each device and key, sorted by them."""
    route = await context.route("reads")
    device = or_none(query.device)
    key = or_none(query.key)
    events = [
        event
        for event in await _latest_events(context, route, device, key)
        if is_selected(event, device, key)
    ]
    context.count(events=len(events))
    after = or_none(query.cursor) or ""
    events = sorted(
        (event for event in context.readable(events) if _cursor_of(event) > after), key=_cursor_of
    )
    cursor = _cursor_of(events[query.limit - 1]) if len(events) > query.limit else None
    return await _page(route, events[: query.limit], (), cursor, query.format)


def _cursor_of(event: Event[Any]) -> str:
    return "-".join("0" if part is None else "1" + part.encode().hex() for part in (event.device, event.key))


async def history(context: RequestContext, query: HistoryQuery) -> EventPage | Response:
    """Return the stored events from `since` up to, but not including, `until`, in the order of storage.

    Repeat the request with the returned cursor until there is none. Each result of a window appears once,
    and those that are still provisional come last. A corrected reading appears as its current version.
    """
    route = await context.route("reads")
    if cursor := or_none(query.cursor):
        context.charge(len(cursor))
    bounds = (parse_position(query.since, ("first", "time")).event_time_ns, context.principal.reads_since_ns)
    since = max((bound for bound in bounds if bound is not None), default=None)
    until = time_ns(query.until)
    if since is not None and until is not None and since != bounds[0] and until <= since:
        fix = "select a later time, or change `reads_since` in its role"
        raise GrantDenied(f"{context.principal.name} may only read events since {time_text(since)}", fix=fix)
    page = await context.node.history(
        route,
        since=query.since if since == bounds[0] else since,
        until=until,
        device=or_none(query.device),
        key=or_none(query.key),
        cursor=cursor,
        limit=query.limit,
        replaced=query.replaced,
        timeout=TIMEOUT_S,
    )
    context.count(events=len(page))
    return await _page(
        route, page.in_storage_order, page.gaps, page.cursor, query.format, replaced=query.replaced
    )


async def _page(
    route: Route[Any],
    events: Sequence[Event[Any]],
    gaps: Sequence[Gap],
    cursor: str | None,
    form: str,
    *,
    replaced: bool = False,
) -> EventPage | Response:
    if form == "json":
        return EventPage(
            [event_message(event, is_valid=True) for event in events],
            [messages.Gap(gap.reason, str(gap)) for gap in gaps],
            or_unset(cursor),
        )
    file = io.BytesIO()
    await asyncio.to_thread(write_events, file, form, route, events, gaps, replaced=replaced)
    headers = {"Meshfold-Gaps": str(len(gaps))} | ({} if cursor is None else {"Meshfold-Cursor": cursor})
    return Response(file.getvalue(), headers=headers, media_type=TABLE_TYPES[form])
