"""Streams the events of a route."""

import contextlib
from collections.abc import AsyncGenerator
from typing import Any, Final

from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.event_stream import EventStreamResponse, StreamItem
from meshfold_connectors.api.messages import FollowQuery
from meshfold_connectors.api.operations.read import follow_latest, read_live
from meshfold_connectors.api.values import or_none
from meshfold_core.errors import WiringError
from meshfold_core.model.keys import is_selected
from meshfold_core.model.route import Route

__all__ = ("follow",)

#: The events of a live route that wait for one client, and the payload bytes after which a message ends.
BUFFER_EVENTS: Final = 4096
MESSAGE_BYTES: Final = 256 * 1024
#: The work units of looking up the latest values.
LATEST_WORK: Final = 500


async def follow(context: RequestContext, query: FollowQuery) -> EventStreamResponse:
    """Stream the events of a route as server-sent events.

    The data of each message is an `EventBatch`, which can be empty. On a route with retention, messages have
    an id, and `Last-Event-ID` resumes after it without a gap, on any API node. With `latest`, each connection
    begins with the current values instead. On other routes, a slow client misses the oldest events. A message
    of the type `problem` has a `Problem`, and ends the stream.
    """
    return EventStreamResponse(context, _items(context, query))


async def _items(context: RequestContext, query: FollowQuery) -> AsyncGenerator[StreamItem]:
    route = await context.route("reads")
    if query.since != "now" and (query.latest or not route.has_history):
        reason = "latest=true starts now" if query.latest else f"{route.text} has no retention"
        raise WiringError(f"{reason}, so since does not apply", fix="remove it", item="since")
    device = or_none(query.device)
    key = or_none(query.key)
    if query.latest:
        context.charge(LATEST_WORK)
    read = (_latest if query.latest else _stored) if route.has_history else _live
    async with contextlib.aclosing(read(context, route, query)) as items:
        async for item in items:
            context.count(events=len(item.events))
            yield item._replace(events=[event for event in item.events if is_selected(event, device, key)])


def _has_provisional(query: FollowQuery) -> bool:
    asked = or_none(query.provisional)
    return query.latest if asked is None else asked


async def _stored(
    context: RequestContext, route: Route[Any], query: FollowQuery
) -> AsyncGenerator[StreamItem]:
    cursor = context.request.headers.get("last-event-id") or None
    if cursor:
        context.charge(len(cursor))
    following = context.node.stream(
        route,
        since=query.since,
        batches=True,
        cursor=cursor,
        provisional=_has_provisional(query),
        corrections=query.corrections,
    )
    async with contextlib.aclosing(following) as batches:
        yield StreamItem([], 0, (await anext(batches)).cursor)
        async for batch in batches:
            if batch.events or batch.missed:
                yield StreamItem(batch.events, batch.missed, batch.cursor)


async def _latest(
    context: RequestContext, route: Route[Any], query: FollowQuery
) -> AsyncGenerator[StreamItem]:
    provisional = _has_provisional(query)
    async with follow_latest(context, route, or_none(query.device), or_none(query.key)) as batches:
        async for events, missed in batches:
            yield StreamItem([event for event in events if provisional or not event.provisional], missed)


async def _live(context: RequestContext, route: Route[Any], query: FollowQuery) -> AsyncGenerator[StreamItem]:
    """Follow a route without a history. The stream of a `latest` route begins with its values."""
    node = context.node
    context.followed = route
    provisional = _has_provisional(query)
    if has_retained := query.latest and not route.latest:
        await read_live(context, route)
        capacity = BUFFER_EVENTS + len(node.bridge.graph.latest_by_key(route))
        stream = node.bridge.graph.stream(
            route, replay_latest=True, capacity=capacity, overflow="drop_oldest", provisional=provisional
        )
    else:
        context.hold(route)
        stream = node.stream(route, capacity=BUFFER_EVENTS, provisional=provisional)
    with contextlib.closing(stream):
        yield StreamItem(list(stream.blocking(timeout=0)) if has_retained else [])
        reported = 0
        async for event in stream:
            events = [event]
            size_bytes = event.payload_size
            while size_bytes < MESSAGE_BYTES and (more := stream.poll()):
                events += more
                size_bytes += more[0].payload_size
            dropped = stream.dropped
            yield StreamItem(events, dropped - reported)
            reported = dropped
