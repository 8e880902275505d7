"""The voters keep the description of every schema that stored events use."""

from dataclasses import make_dataclass
from typing import Any

import pytest

import meshfold as mf
from meshfold.core.errors import SchemaMismatch
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.store import DURABLE_SCHEMA, SchemaQuery

pytestmark = pytest.mark.slow


def orders(version: int) -> tuple[mf.Route[Any], Any]:
    """Return the route with a schema of which the voters can keep two, and a value."""
    names = [f"{'x' * 40}{number}" for number in range(120)]
    order: Any = make_dataclass("Order", [(name, int) for name in names])
    schema = mf.Schema.json(order, version=version)
    return mf.route("shop/sales/orders", schema, retention="1m"), order(*range(120))


async def test_a_new_schema_is_rejected_until_the_events_of_an_old_one_have_expired(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop = await simulated_mesh.start("shop")

    async def store(version: int) -> None:
        route, value = orders(version)
        await shop.bridge.append(route, [(value, {})])

    await store(1)
    await store(2)
    with pytest.raises(SchemaMismatch, match="stored events"):
        await store(3)
    for _ in range(4):
        await simulated_mesh.advance("40s")
        await store(2)
    await store(3)
    with pytest.raises(SchemaMismatch, match="stored events"):
        await store(4)


async def test_a_schema_without_events_is_evicted_before_one_that_has_some(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop, first = await simulated_mesh.start("shop"), orders(1)
    await shop.bridge.append(first[0], [(first[1], {})])
    for version in (2, 3, 4):
        await shop.bridge.append(orders(version)[0], [])
    query = SchemaQuery(first[0].address, first[0].schema.id)
    assert (await shop.admin.query(DURABLE_SCHEMA, query)).description == first[0].schema.description
