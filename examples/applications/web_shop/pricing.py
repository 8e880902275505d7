"""The service that quotes prices, and writes a receipt for each order."""

from models import Order, Quote, Receipt
from routes import orders, quote, receipts

import meshfold as mf

node = mf.Node.open("pricing")


@node.serve(quote)
async def price(order: Order) -> Quote:
    return Quote(cents=250 * order.count)


@node.on(orders, concurrency=20)
async def bill(order: Order) -> None:
    await node.publish(receipts, Receipt(order=order.id, cents=250 * order.count))


node.run()
