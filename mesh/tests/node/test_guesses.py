"""What a user of pandas or of another library tries first fails with an error that names the right way."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pandas as pd
import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_core.model.ids import parse_event_id

pytestmark = pytest.mark.slow


@dataclass
class Order:
    shop: str
    amount: float


ORDERS = mf.route("shop/sales/orders", Order, retention="7d")


async def test_a_wrong_guess_names_the_right_way(simulated_mesh: SimulatedMesh) -> None:
    # Type checkers reject most of these guesses.
    package: Any = mf
    node: Any = await simulated_mesh.start("shop")
    table: Any = pd.DataFrame({"shop": ["north"], "amount": [2.5]})
    orders = [Order(**row) for row in table.to_dict("records")]
    await node.publish_many(ORDERS, orders, keys=table["shop"], until="broker")
    reply = node.history(ORDERS)
    guesses: list[tuple[Callable[[], object], str]] = [
        (lambda: package.Node("shop"), "Node.open"),
        (lambda: package.from_pandas(table), "publish_many"),
        (lambda: package.route("a/b/c", Order, key="shop"), "pass `key` to `publish`"),
        (lambda: package.sum_("amount"), "of=field"),
        (lambda: package.mean(mf.field("amount")), "of=field"),
        (lambda: node.publish(ORDERS, table), "publish_many"),
        (lambda: node.publish(ORDERS, orders[0], timestamp=0), "use `time`"),
        (lambda: node.publish_many(ORDERS, table), "to_dict"),
        (lambda: node.publish_many(ORDERS, orders, key="shop"), "use `keys`"),
        (lambda: node.pipe(ORDERS).key_by("shop"), "such as field"),
        (lambda: node.pipe(ORDERS).group_by("shop"), "use `key_by`"),
        (lambda: node.pipe(ORDERS).threshold(100), "hysteresis"),
        (lambda: node.pipe(ORDERS).tumbling_window("5min"), "the units are ns, us, ms, s, m, h, d"),
        (lambda: node.history(ORDERS, start="1d"), "use `since`"),
        (lambda: reply.to_pandas(), "await the reply"),
        (lambda: parse_event_id("shop/sales/orders"), "why --route"),
    ]
    for guess, advice in guesses:
        with pytest.raises((AttributeError, TypeError, mf.MeshfoldError), match=advice):
            guess()
    assert "await it" in repr(reply)
    assert (await reply).values == orders
