"""Evolve a schema: add a field with no migration code, then rename one with a mapper. Needs: nothing."""

import asyncio
from dataclasses import dataclass

import meshfold as mf
from meshfold.testing import SimulatedMesh, simulate


@dataclass
class First:
    cents: int


@dataclass
class WithNote:
    cents: int
    note: str = ""


@dataclass
class Renamed:
    amount: int
    note: str = ""


# Three releases of one route. A field with a default is compatible in both directions.
# A new name needs a new version.
first = mf.route("shop/sales/orders", First, retention="7d")
with_note = mf.route("shop/sales/orders", WithNote, retention="7d")
schema = mf.Schema.of(Renamed, version=2).accepts(WithNote, lambda old: Renamed(old.cents, old.note))
renamed = mf.route("shop/sales/orders", schema, retention="7d")


async def main(mesh: SimulatedMesh) -> None:
    shop, old_reader, new_reader = await mesh.start("shop", "old-reader", "new-reader")
    await shop.publish(first, First(100))
    shop = await mesh.restart("shop")
    await shop.publish(with_note, WithNote(200, "gift"))
    for name, orders in (
        ("old", old_reader.pipe(first).stream(since="first")),
        ("new", new_reader.pipe(renamed).stream(since="first")),
    ):
        for _ in range(2):
            print(name, await asyncio.wait_for(anext(orders), 30))


simulate(main)
