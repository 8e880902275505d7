"""If a `key_by` follows the window, a new version continues each device after its own last result."""

from typing import Any

import pytest

import meshfold as mf
from mesh.tests.consumers.test_repairs import FLEET, SALES, SECOND, Shop, app_of
from mesh.tests.consumers.test_version_cuts import Stages, edited, output, sums
from meshfold.testing import SimulatedMesh, SimulatedSource

pytestmark = pytest.mark.slow

type Row = tuple[int, int] | tuple[int, int, str]


def shared(stages: Stages) -> Stages:
    return lambda pipe: stages(pipe).key_by(mf.key)


def counts(width: str) -> Stages:
    return lambda pipe: pipe.tumbling_window(width, aggregate=mf.count())


def sessions(aggregate: Any) -> Stages:
    return lambda pipe: pipe.session_window("50s", aggregate=aggregate)


async def rows(shop: Shop, node: mf.Node, name: str) -> list[Row]:
    """Return the last second and the value of each final result."""
    return sorted(
        ((own.time - shop.start_ns) // SECOND, own.value, *["partial"] * ("STATE_PARTIAL" in own.taints))
        for own in await node.history(output(name))
        if own.time < shop.at(900) and not own.provisional
    )


async def with_gaps(node: mf.Node, names: Any) -> set[str]:
    return {name for name in names if (await node.history(output(name))).gaps}


#: By name: the earlier and the later stages, and the results. Before the deploy, the device `north` has come
#: to 390 s, and `south` only to 150 s. Its readings are from 100 up.
EDITS: dict[str, tuple[Stages, Stages, list[Row]]] = {
    "aggregate": (
        shared(sums("1m")),
        shared(counts("1m")),
        [(59, 1), (59, 100), (179, 1), (239, 1), (299, 2), (359, 4), (419, 1)],
    ),
    "narrower": (
        shared(sums("5m")),
        shared(sums("1m")),
        [(59, 100), (179, 200), (239, 400), (299, 3), (359, 4), (419, 8)],
    ),
    "wider": (
        shared(sums("1m")),
        shared(sums("2m")),
        [(59, 1), (59, 100), (119, 100, "partial"), (239, 600), (299, 2), (359, 4), (479, 8)],
    ),
    "sessions": (
        shared(sessions(mf.sum_())),
        shared(sessions(mf.count())),
        [(79, 1), (79, 100), (199, 1), (259, 1), (319, 2), (379, 4), (439, 1)],
    ),
    "total": (
        shared(sums("1m")),
        lambda pipe: shared(sums("1m"))(pipe).results("final").take(99),
        [(59, 1), (59, 100), (179, 200), (239, 400), (299, 2), (359, 4), (419, 8)],
    ),
    # These results do not tell from which device they are.
    "moved": (
        shared(sums("1m")),
        lambda pipe: sums("1m")(pipe.key_by(mf.key)),
        [(59, 1), (59, 100), (299, 2), (359, 4), (419, 8)],
    ),
}


@pytest.mark.parametrize("is_replaced", [False, True], ids=["restarted", "replaced"])
async def test_a_slow_device_loses_no_window(simulated_mesh: SimulatedMesh, is_replaced: bool) -> None:
    edits = EDITS | {"same": (shared(sums("1m")), shared(sums("1m")), EDITS["total"][2])}
    shop = Shop(simulated_mesh)
    north, south, books = await simulated_mesh.start("north", "south", ("books", edited(0, edits)))
    await shop.sell(south, (30, 100), (150, 200), route=FLEET.of("south"))
    await shop.sell(north, (30, 1), (270, 2), (330, 4), (390, 8), route=FLEET.of("north"))

    await simulated_mesh.stop(books)
    deploy = simulated_mesh.replace if is_replaced else simulated_mesh.restart
    books = await deploy("books", edited(1, edits))
    await shop.sell(south, (210, 400), (900, 0), route=FLEET.of("south"))
    await shop.sell(north, (900, 0), route=FLEET.of("north"))
    await simulated_mesh.advance(5)

    assert {name: await rows(shop, books, name) for name in edits} == {
        name: edit[2] for name, edit in edits.items()
    }
    assert await with_gaps(books, edits) == {"moved"}
    advised = " ".join(await shop.warnings())
    assert {name for name in edits if f"consumer rewind {name} " in advised} == {"wider", "moved"}


async def test_a_successor_repeats_no_window_that_was_never_reported(simulated_mesh: SimulatedMesh) -> None:
    edits = {
        "same": (shared(sums("1m")), shared(sums("1m"))),
        "narrower": (shared(sums("2m")), shared(sums("1m"))),
    }
    shop = Shop(simulated_mesh)
    north, south, _ = await simulated_mesh.start("north", "south", ("books", edited(0, edits)))
    await simulated_mesh.advance(20)
    await shop.sell(south, (90, 100), route=FLEET.of("south"))
    await shop.sell(north, (30, 1), (90, 2), (150, 4), route=FLEET.of("north"))

    simulated_mesh.kill("books")
    books = await simulated_mesh.replace("books", edited(1, edits))
    await shop.sell(south, (900, 0), route=FLEET.of("south"))
    await shop.sell(north, (900, 0), route=FLEET.of("north"))

    assert await rows(shop, books, "same") == [(59, 1), (119, 2), (119, 100), (179, 4)]
    assert await rows(shop, books, "narrower") == [(119, 3), (119, 100), (179, 4)]
    assert not await with_gaps(books, edits)


async def test_each_key_of_a_source_continues_after_its_own_last_result(
    simulated_mesh: SimulatedMesh,
) -> None:
    def merged(stages: Stages) -> Stages:
        return lambda pipe: stages(pipe).key_by(lambda _: "all")

    edits = {
        "aggregate": (merged(sums("1m")), merged(counts("1m"))),
        "narrower": (merged(sums("2m")), merged(sums("1m"))),
    }
    shop = Shop(simulated_mesh)
    meters = SimulatedSource()
    till = app_of(lambda node: node.source("meters", meters.connector(replays=True), into=SALES))
    _, books = await simulated_mesh.start(("till", till), ("books", edited(0, edits, SALES)))

    async def measure(key: str, *readings: tuple[int, int]) -> None:
        for second, value in readings:
            meters.send(value, key=key, time=shop.at(second))
        await simulated_mesh.advance(5)

    await measure("slow", (30, 100), (90, 200))
    await measure("fast", (30, 1), (90, 2), (150, 4), (270, 8))
    books = await simulated_mesh.restart(books, edited(1, edits, SALES))
    for key in ("slow", "fast"):
        await measure(key, (900, 0))

    assert await rows(shop, books, "aggregate") == [
        (59, 1),
        (59, 100),
        (119, 1),
        (119, 2),
        (179, 4),
        (299, 1),
    ]
    assert await rows(shop, books, "narrower") == [(59, 100), (119, 3), (119, 200), (239, 4), (299, 8)]
    assert not await with_gaps(books, edits)
