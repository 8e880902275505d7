"""A partition joins its events with a new input, whichever version has put them into its inbox."""

from __future__ import annotations

import time

import pytest
from meshfold.core import Graph, Route, Schema, route
from meshfold.testing import SimulatedMesh
from simulated_work import NUMBERS, Declare, Plant, doubling

PRICES = route("plant", "shop", "prices", schema=Schema.int(), keep="7d")
ALL_PRICES = route("plant", "{shop}", "prices", schema=Schema.int(), keep="7d")
BILLS = route("plant", "shop", "bills", schema=Schema.int(), keep="7d")
SEEN_PRICES = route("plant", "shop", "seen", schema=Schema.int(), keep="7d")
BAD_PRICE = 13


@pytest.fixture
async def plant(simulated_mesh: SimulatedMesh) -> Plant:
    return await Plant.start(simulated_mesh)


def slowly(number: int) -> int:
    time.sleep(0.2)
    return number


def checked(price: int) -> int:
    if price == BAD_PRICE:
        raise ValueError("a bad price")
    return slowly(price)


def version(*, with_prices: bool, partitions: int = 1) -> Declare:
    def build(graph: Graph) -> None:
        doubling(slowly)(graph)
        if with_prices:
            graph.pipe(NUMBERS).lookup_join(PRICES, lambda _, price: price or 0, missing="none").into(BILLS)
            graph.pipe(PRICES).map(checked).into(SEEN_PRICES)

    return lambda node: node.pipeline("sums", by={NUMBERS: int}, partitions=partitions)(build)


async def fill_inbox(plant: Plant) -> None:
    await plant.workers(version(with_prices=False))
    await plant.store(range(30))
    await plant.mesh.until(lambda: plant.results)


async def test_waiting_events_are_joined_with_what_was_stored_before_them(plant: Plant) -> None:
    bills = plant.collect(BILLS)
    seen = plant.collect(SEEN_PRICES)
    await plant.store([7], PRICES)
    await fill_inbox(plant)
    await plant.store([8], PRICES)
    await plant.store([30])
    await plant.store([9], PRICES)
    await plant.mesh.advance(0.5)
    await plant.deploy(version(with_prices=True))
    await plant.store([31])
    await plant.has(list(range(0, 64, 2)))
    await plant.is_well()
    assert set(bills[:-2]) == {7}
    assert bills[-2:] == [8, 9]
    assert seen == [7, 8, 9]


async def test_a_new_input_is_taken_once_although_its_partition_is_killed(plant: Plant) -> None:
    plant.mesh.allow_failures("a bad price")
    bills = plant.collect(BILLS)
    seen = plant.collect(SEEN_PRICES)
    await plant.store(range(20), PRICES)
    await fill_inbox(plant)
    await plant.deploy(version(with_prices=True))
    await plant.mesh.until(lambda: seen)
    plant.mesh.kill("w1")
    assert len(seen) < 19
    await plant.deploy(version(with_prices=True))
    await plant.store([20], PRICES)
    await plant.mesh.until(lambda: 20 in seen, within=60)
    assert seen == [price for price in range(21) if price != BAD_PRICE]
    assert set(bills) == {19}
    assert len(await plant.dead_letters()) == 1


@pytest.mark.parametrize("first", ["w1", "w2"])
@pytest.mark.parametrize("adds", [True, False], ids=["added", "removed"])
async def test_the_shuffle_may_lack_an_input(plant: Plant, first: str, adds: bool) -> None:
    bills = plant.collect(BILLS)
    seen = plant.collect(SEEN_PRICES)
    before = version(with_prices=not adds, partitions=3)
    await plant.store([6], PRICES)
    await plant.workers(before, before)
    await plant.mesh.advance(8)
    await plant.deploy(version(with_prices=adds, partitions=3), first)
    await plant.mesh.advance(8)
    for price in (7, 8):
        bills.clear()
        await plant.store([price], PRICES)
        await plant.store(range(9))
        await plant.mesh.advance(20)
        assert set(bills) == {price}
    assert seen.count(6) <= 3


async def test_a_rewind_takes_the_input_again(plant: Plant) -> None:
    seen = plant.collect(SEEN_PRICES)
    await plant.store([7], PRICES)
    await plant.workers(version(with_prices=True))
    await plant.mesh.until(lambda: seen)
    await plant.mesh.command("consumer rewind sums --yes")
    await plant.mesh.until(lambda: seen == [7, 7])


async def test_copies_that_another_version_has_passed_over_are_read_later(plant: Plant) -> None:
    bills = plant.collect(BILLS)
    seen = plant.collect(SEEN_PRICES)
    await plant.store([7], PRICES)
    await plant.workers(version(with_prices=True))
    await plant.store(range(30))
    await plant.store([8], PRICES)
    await plant.mesh.advance(2)
    await plant.deploy(version(with_prices=False))
    await plant.has(list(range(0, 60, 2)))
    await plant.is_well()
    assert seen == [7]
    await plant.deploy(version(with_prices=True))
    await plant.store([30])
    await plant.is_well()
    assert (bills[-1], seen) == (8, [7, 8])


def watching(prices: Route[int]) -> Declare:
    def build(graph: Graph) -> None:
        doubling(slowly)(graph)
        graph.pipe(prices).map(int).into(SEEN_PRICES)

    return lambda node: node.pipeline("sums", by={NUMBERS: int}, partitions=1)(build)


async def deploy_with_backlog(plant: Plant, declare: Declare) -> None:
    await plant.store(range(30))
    await plant.mesh.until(lambda: plant.results)
    await plant.deploy(declare)
    await plant.has(list(range(0, 60, 2)))


@pytest.mark.parametrize(("before", "after"), [(PRICES, ALL_PRICES), (ALL_PRICES, PRICES)])
async def test_an_input_may_gain_or_lose_a_placeholder(
    plant: Plant, before: Route[int], after: Route[int]
) -> None:
    seen = plant.collect(SEEN_PRICES)
    await plant.store([7, 8], PRICES)
    await plant.workers(watching(before))
    await deploy_with_backlog(plant, watching(after))
    assert seen == [7, 8]


async def test_events_that_were_stored_again_are_not_taken_again(plant: Plant) -> None:
    seen = plant.collect(SEEN_PRICES)
    await plant.workers(watching(ALL_PRICES))
    for shop in range(20):
        await plant.store([shop], route("plant", f"s{shop}", "prices", schema=Schema.int(), keep="7d"))
    await plant.mesh.until(lambda: len(seen) == 20)
    plant.mesh.wipe_broker()
    await plant.mesh.advance(20)
    await plant.deploy(version(with_prices=False))
    await deploy_with_backlog(plant, watching(ALL_PRICES))
    assert seen == list(range(20))


async def test_the_loss_of_the_first_events_of_an_inbox_is_reported(plant: Plant) -> None:
    await fill_inbox(plant)
    await plant.store([30])
    await plant.mesh.advance(0.5)
    await plant.deploy(version(with_prices=False))
    await plant.mesh.advance(1)
    plant.mesh.wipe_broker()
    await plant.mesh.advance(20)
    await plant.store([31])
    await plant.mesh.advance(10)
    assert "were lost before sums/0" in " ".join((await plant.mesh.status()).warnings)
