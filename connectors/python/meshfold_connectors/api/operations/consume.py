"""Fetches, acknowledges and rejects events as a named consumer, which is a work queue."""

import time
from typing import Any, Final

from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.messages import (
    AckRequest,
    Delivery,
    FetchRequest,
    FetchResponse,
    RejectRequest,
    SettleResponse,
)
from meshfold_connectors.api.queue_pool import authorize_consumer
from meshfold_connectors.api.values import event_message, or_none
from meshfold_core.errors import WiringError
from meshfold_core.model.position import consumer_start
from meshfold_mesh.consumers.queues.work_queue import WorkQueue
from meshfold_mesh.protocol.receipts import group_receipts

__all__ = ("ack", "fetch", "reject")

#: The work units of settling the receipts of one fetch.
BATCH_WORK: Final = 40


async def _queue(
    context: RequestContext, since: str = "first", *, corrections: bool | None = None
) -> WorkQueue[Any]:
    route = await context.route("reads")
    # The position is also checked if the consumer exists, and therefore ignores it.
    consumer_start(since)
    if not route.has_history:
        raise WiringError(
            f"{route.text} has no retention, so it has no consumers", fix="follow it", item=route.text
        )
    return await context.services.queues.get(
        context.principal, context.request.path_params["consumer"], route, since, corrections=corrections
    )


async def _reauthorize(context: RequestContext, queue: WorkQueue[Any]) -> None:
    before = context.principal
    await context.reauthorize()
    if context.principal is not before:
        authorize_consumer(context.principal, queue.name)


def _charge(context: RequestContext, receipts: list[str]) -> None:
    context.charge(BATCH_WORK * len(group_receipts(receipts)))
    context.count(events=len(receipts))


async def fetch(context: RequestContext, body: FetchRequest) -> FetchResponse:
    """Lease a batch of events as a named consumer.

    The first fetch creates the consumer. Clients that use the same name share its events. An event is
    redelivered until it is acknowledged, and becomes a dead letter after 21 attempts.
    """
    queue = await _queue(context, body.since, corrections=or_none(body.corrections))
    end_s = time.monotonic() + body.wait
    try:
        # A client that has disconnected must not lease events.
        while not (jobs := await queue.fetch(body.limit, lease=body.lease)) and time.monotonic() < end_s:
            if context.services.stopping.is_set() or await context.request.is_disconnected():
                break
            await _reauthorize(context, queue)
    except WiringError:
        await context.services.queues.discard(queue.name)
        raise
    context.services.queues.confirm(queue)
    await _reauthorize(context, queue)
    context.count(events=len(jobs))
    return FetchResponse([Delivery(event_message(job.event), job.attempt, job.receipt) for job in jobs])


async def ack(context: RequestContext, body: AckRequest) -> SettleResponse:
    """Acknowledge fetched events, on any API node. It is safe to retry."""
    _charge(context, body.receipts)
    return SettleResponse(await (await _queue(context)).ack(body.receipts))


async def reject(context: RequestContext, body: RejectRequest) -> SettleResponse:
    """Fail the attempts of fetched events, on any API node. It is safe to retry.

    They are redelivered after a backoff, during which later events with the same key wait.
    """
    _charge(context, body.receipts)
    queue = await _queue(context)
    return SettleResponse(
        await queue.nack(body.receipts, retryable=body.retry, reason=body.reason, delay=or_none(body.delay))
    )
