"""The web server. Each worker is a replica of the node `shop`."""

from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from models import Order, Quote
from routes import orders, quote, receipts

import meshfold as mf

node = mf.Node.open("shop", replicas=True)
app = FastAPI(lifespan=node.lifespan)


@app.post("/orders")
async def create(order: Order) -> Quote:
    await node.publish(orders, order, key=order.id)
    return await node.call(quote, order, timeout="10s")


@app.get("/receipts")
async def live() -> StreamingResponse:
    events = node.stream(receipts)
    lines = (f"data: {event.value.model_dump_json()}\n\n" async for event in events)
    return StreamingResponse(lines, media_type="text/event-stream")
