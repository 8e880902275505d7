"""Publishes events."""

from typing import Any

from msgspec import UNSET

from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.messages import NewEvent, PublishRequest, PublishResponse
from meshfold_connectors.api.values import from_json, or_none, time_ns
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.node import Node

__all__ = ("publish",)


async def publish(context: RequestContext, body: PublishRequest) -> PublishResponse:
    """Publish one event or a batch.

    If any event is invalid, none is published. On a durable route, success means that the broker has stored
    the events. After a timeout or a lost connection they may have been stored, so retry the same batch with
    the same `producer` and `sequence`. A live route that a durable consumer reads is rejected.
    """
    route = await context.route("publishes")
    if not route.is_durable:
        await context.services.routes.require_live(route, context.charge)
    context.hold(route)
    context.count(events=len(body.events))
    records = [
        (from_json(route.schema, event.value), _envelope(event, context.traceparent, context.tracestate))
        for event in body.events
    ]
    producer = or_none(body.producer)
    if route.has_history:
        if producer is not None:
            context.services.access.admit_producer(context.principal, producer)
        events = await context.node.bridge.append(
            route, records, producer=producer, sequence=or_none(body.sequence), principal=context.principal
        )
    elif producer is None and body.sequence is UNSET:
        events = await _publish_each(context.node, route, records)
    else:
        fix = "omit `producer` and `sequence`"
        raise WiringError(
            f"{route.text} has no retention, so retries cannot be deduplicated", fix=fix, item="producer"
        )
    return PublishResponse([event.id for event in events], route.is_durable)


def _envelope(event: NewEvent, traceparent: str | None, tracestate: str | None) -> Envelope:
    envelope: Envelope = {}
    if event.device is not UNSET:
        envelope["device"] = event.device
    if event.key is not UNSET:
        envelope["key"] = event.key
    if event.time is not UNSET:
        envelope["time"] = time_ns(event.time)
    if event.parents is not UNSET:
        envelope["parents"] = event.parents
    if event.taints is not UNSET:
        envelope["taints"] = event.taints
    if event.labels is not UNSET:
        envelope["labels"] = event.labels
    if event.traceparent is not UNSET:
        envelope["traceparent"] = event.traceparent
    elif traceparent:
        envelope["traceparent"] = traceparent
        envelope["tracestate"] = tracestate
    return envelope


async def _publish_each(
    node: Node, route: Route[Any], records: list[tuple[Any, Envelope]]
) -> list[Event[Any]]:
    with Graph() as dry_run:
        for value, envelope in records:
            dry_run.publish(route, value, **envelope)
    return await all_of(
        [
            node.publish(route, value, until="broker" if route.latest else None, **envelope)
            for value, envelope in records
        ]
    )
