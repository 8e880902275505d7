"""Fetches, acknowledges and rejects events as a named consumer, which is a work queue."""

from __future__ import annotations

import time
from typing import Any, Literal

from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.messages import (
    AckRequest,
    Delivery,
    FetchRequest,
    FetchResponse,
    RejectRequest,
    SettleResponse,
)
from meshfold_connectors.api.values import event_message, or_none
from meshfold_core.errors import WiringError
from meshfold_mesh.consumers.queues.work_queue import WorkQueue

__all__ = ("ack", "fetch", "reject")


async def _queue(context: RequestContext, since: Literal["first", "last"] = "first") -> WorkQueue[Any]:
    route = await context.route("reads")
    if not route.has_history:
        raise WiringError(
            f"{route.text} has no retention, so it has no consumers", fix="follow it", item=route.text
        )
    return await context.services.queues.get(
        context.principal, context.request.path_params["consumer"], route, since
    )


async def fetch(context: RequestContext, body: FetchRequest) -> FetchResponse:
    """Lease a batch of events as a named consumer.

    The first fetch creates the consumer. Clients that use the same name share its events. An event is
    redelivered until it is acknowledged, and becomes a dead letter after 21 attempts.
    """
    queue = await _queue(context, body.since)
    end_s = time.monotonic() + body.wait
    try:
        # A client that has disconnected must not lease events.
        while not (jobs := await queue.fetch(body.limit, lease=body.lease)) and time.monotonic() < end_s:
            if context.services.stopping.is_set() or await context.request.is_disconnected():
                break
            await context.reauthorize()
    except WiringError:
        await context.services.queues.discard(queue.name)
        raise
    context.count(events=len(jobs))
    return FetchResponse([Delivery(event_message(job.event), job.attempt, job.receipt) for job in jobs])


async def ack(context: RequestContext, body: AckRequest) -> SettleResponse:
    """Acknowledge fetched events, on any API node. It is safe to retry."""
    context.count(events=len(body.receipts))
    return SettleResponse(await (await _queue(context)).ack(body.receipts))


async def reject(context: RequestContext, body: RejectRequest) -> SettleResponse:
    """Fail the attempts of fetched events, on any API node. It is safe to retry.

    They are redelivered after a backoff, during which later events with the same key wait.
    """
    context.count(events=len(body.receipts))
    queue = await _queue(context)
    return SettleResponse(
        await queue.nack(body.receipts, retryable=body.retry, reason=body.reason, delay=or_none(body.delay))
    )
