"""Clean stops of nodes whose handlers are in the middle of publishing."""

import asyncio
import contextlib
import time
from random import Random
from typing import Any, Final

import meshfold as mf
from testing.tests.life.model.history import Sales
from testing.tests.life.plant import Plant

ORDERS: Final = mf.route("shop/sales/orders", int, retention="1d")
RECEIPTS: Final = mf.route("billing/sales/receipts", int, retention="1d")
STOPS: Final = 4
#: The longest call, which is within the default `shutdown_timeout`.
CALL_S: Final = 20.0

_ROLES: Final = f"""
[roles.shop]
publishes = ["{ORDERS.text}"]
reads = ["{RECEIPTS.text}"]

[roles.cashier]
reads = ["{ORDERS.text}"]
publishes = ["{RECEIPTS.text}"]
declares = ["{RECEIPTS.text}"]
runs = ["charge"]
"""


async def handlers_publish_during_clean_stops(plant: Plant, dice: Random) -> None:
    mesh = plant.mesh
    sales = Sales()
    placements: list[dict[str, Any]] = [{}, {"failover": True}, {"partitions": 3}]
    options = dice.choice(placements)
    cashiers = ["cashier-1", "cashier-2"] if options else ["cashier-1"]
    options |= {"concurrency": dice.choice((1, 3)), "retry": dice.choice((None, mf.Retry(0)))}
    is_async = dice.random() < 0.5
    seconds = [dice.choice((0.0, dice.uniform(0, 2), dice.uniform(2, CALL_S))) for _ in range(3 * STOPS)]
    busy: dict[int, str] = {}

    async def cashier(node: mf.Node, stop: asyncio.Event) -> None:
        async def charge(order: int) -> None:
            sales.charged.append(order)
            busy[order] = node.name
            await asyncio.sleep(seconds[order])
            await node.publish(RECEIPTS, order)
            del busy[order]

        def charge_in_thread(order: int) -> None:
            sales.charged.append(order)
            busy[order] = node.name
            time.sleep(seconds[order])
            node.publish(RECEIPTS, order).result()
            del busy[order]

        node.on(ORDERS, name="charge", **options)(charge if is_async else charge_in_thread)

    async def shop_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.on(RECEIPTS)(lambda order: sales.receipts.append(order))

    with plant.trouble("clean stops"):
        await mesh.apply(plant.rules(roles=_ROLES, nodes=f'shop = ["shop"]\ncashier = {cashiers}'))
        shop = await mesh.start(shop_app)
        for name in cashiers:
            await mesh.start((name, cashier))
        for order in range(len(seconds)):
            await shop.publish(ORDERS, order, key=str(dice.randrange(4)))
            sales.ordered.append(order)
            if order % 3 == 2:
                await asyncio.sleep(dice.choice((0.005, dice.uniform(0, 2))))
                name = dice.choice(list(busy.values()) or cashiers)
                is_offline = len(cashiers) == 1 and sales.receipts and dice.random() < 0.3
                with mesh.disconnect(name) if is_offline else contextlib.nullcontext():
                    await mesh.stop(name)
                await mesh.restart(name)
        try:
            await mesh.until(lambda: set(sales.receipts) == set(sales.ordered), sum(seconds) + 60)
        finally:
            plant.history.sales["charge"] = sales
