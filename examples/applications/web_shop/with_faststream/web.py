"""The web server."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator

from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from faststream.nats import NatsBroker
from models import Order, Quote, Receipt

broker = NatsBroker(os.environ["NATS_URL"], logger=None)
visitors: set[asyncio.Queue[Receipt]] = set()


@contextlib.asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    await broker.start()
    yield
    await broker.stop()


app = FastAPI(lifespan=lifespan)


@app.post("/orders")
async def create(order: Order) -> Quote:
    await broker.publish(order, "sales.orders", stream="sales")
    response = await broker.request(order, "pricing.quote", timeout=10)
    return Quote.model_validate_json(response.body)


@broker.subscriber("sales.receipts")
async def notify_visitors(receipt: Receipt) -> None:
    for queue in visitors:
        queue.put_nowait(receipt)


@app.get("/receipts")
async def live() -> StreamingResponse:
    queue = asyncio.Queue[Receipt]()
    visitors.add(queue)

    async def lines() -> AsyncIterator[str]:
        try:
            while True:
                yield f"data: {(await queue.get()).model_dump_json()}\n\n"
        finally:
            visitors.remove(queue)

    return StreamingResponse(lines(), media_type="text/event-stream")
