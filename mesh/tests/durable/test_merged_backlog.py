"""The backlog of a fleet and other routes comes from one consumer for each, in the order of the stream."""

import asyncio
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh, simulate
from meshfold_mesh.durable.client.entry_reader import EntryReader

READINGS = mf.route("plant/{machine}/readings", bytes, retention="7d")
LIMITS = mf.route("plant/kiln/limits", bytes, retention="7d")
SHIFTS = mf.route("plant/kiln/shifts", bytes, retention="7d")
ROUTES: list[mf.Route[Any]] = [READINGS, LIMITS, SHIFTS]
MACHINES = 4

pytestmark = pytest.mark.slow


async def read_until_idle(entries: EntryReader, taken: list[int], pause_s: float = 0.0) -> None:
    while True:
        if (message := await entries.poll()) is not None:
            taken.append(message.seq)
            await asyncio.sleep(pause_s)
        elif entries.is_idle:
            return


async def merges_in_order(mesh: SimulatedMesh) -> bool:
    """Return whether the reader has used more than one consumer at a time."""
    random = mesh.random
    plant, office = await mesh.start("plant", "office")
    weights = [1, *(random.choice([0, 0.05, 1]) for _ in ROUTES[1:])]

    async def publish(count: int) -> None:
        for route in random.choices(ROUTES, weights, k=count):
            own = route.of(f"m-{random.randrange(MACHINES)}") if route is READINGS else route
            value = random.randbytes(random.choice([10, 20_000]))
            await plant.publish(own, value, until="broker", timeout=120)

    await plant.publish(LIMITS, b"first", until="broker")
    await publish(80)
    log = parts_of(office).store.routes.log
    entries = log.readers.entries(ROUTES)
    in_office = office._lifecycle.reply
    await in_office(entries.open())
    is_merged = len(entries.following.parts) > 1

    async def disturb() -> None:
        await asyncio.sleep(random.random())
        if (fault := random.choice(["none", "reader", "voter"])) == "reader":
            outage = mesh.disconnect("office")
            await asyncio.sleep(random.choice([1, 40]))
            outage.end()
        elif fault == "voter":
            await mesh.restart("hub")
        await publish(20)

    taken: list[int] = []
    await asyncio.gather(in_office(read_until_idle(entries, taken, random.choice([0, 0.02, 1]))), disturb())
    expected: list[int] = []
    for route in ROUTES:
        alone = log.readers.entries([route])
        await in_office(read_until_idle(alone, expected))
        await in_office(alone.close())
    await in_office(read_until_idle(entries, taken))
    await in_office(entries.close())
    # Progress reports are still being stored.
    assert taken == sorted(set(taken)) and set(expected) <= set(taken)
    return is_merged


@pytest.mark.soak_variants
@pytest.mark.parametrize("seeds", [range(6), range(6, 100)], ids=str)
def test_no_entry_is_missed_or_overtaken(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.store.readers.consumer_creator.FLEET_ROUTES_MIN", MACHINES)
    assert all(simulate(merges_in_order, seed=seed) for seed in seeds)
