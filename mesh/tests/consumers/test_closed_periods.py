"""The results of a closed period stay as they are, and a command lists their differences."""

import time

import pytest

import meshfold as mf
from mesh.tests.consumers.test_repairs import MINUTE, MINUTES, ROLLUPS, SALES, Shop, app_of, summing
from meshfold.core.errors import GrantDenied, WiringError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.pipelines.running import difference_lists
from meshfold_mesh.protocol.closed_periods import CONSUMER_CLOSE, ClosePeriod
from meshfold_mesh.protocol.consumers import ConsumerName
from meshfold_mesh.protocol.gaps import time_text
from meshfold_mesh.voter.policy import policy_store
from meshfold_ops.lookup.closed_periods import list_differences
from meshfold_ops.lookup.consumers import find_consumer

pytestmark = pytest.mark.slow

SOLD = (20, 100), (70, 5), (190, 1), (250, 1)
ROWS = {0: 100, 60: 5, 180: 1}


async def close(shop: Shop, second: int, name: str = "sums") -> dict:
    return (
        await shop.mesh.command(f"consumer close {name} --until {time_text(shop.at(second))} --json")
    ).json


async def differences(shop: Shop, options: str = "", name: str = "sums") -> list[tuple]:
    found = (await shop.mesh.command(f"consumer differences {name} {options} --json")).json
    return [
        (row["key"], (row["window_start_ns"] - shop.start_ns) // 10**9, row["stored"], row["recomputed"])
        for row in found["differences"]
    ]


@pytest.mark.parametrize("options", [{}, {"partitions": 3}], ids=str)
async def test_a_closed_period_lists_its_differences_until_a_rewind_reopens_it(
    simulated_mesh: SimulatedMesh, options
) -> None:
    mesh = simulated_mesh
    shop = Shop(mesh)
    till, books = await mesh.start("till", ("books", summing(**options)))
    _, only, *_ = await shop.sell(till, *SOLD)
    await shop.sell(till, *SOLD, key="coffee")
    assert "no closed period" in (await mesh.command("consumer differences sums")).out
    assert (await close(shop, 180))["done"]
    assert (await close(shop, 60))["closed_until_ns"] == shop.at(180)
    assert await differences(shop) == []

    await till.withdraw(SALES, only.id)
    await shop.sell(till, (30, 40), (130, 7), (200, 2))

    assert await shop.rows(books) == {0: 100, 60: 5, 180: 3}
    assert await differences(shop) == [("tea", 0, 100, 140), ("tea", 60, 5, None), ("tea", 120, None, 7)]
    minute = f"--since {time_text(shop.at(60))} --until {time_text(shop.at(120))}"
    assert await differences(shop, minute) == [("tea", 60, 5, None)]
    assert (await mesh.command("consumer differences sums")).out.splitlines()[1].split()[-2:] == [
        "100",
        "140",
    ]
    assert f"before {time_text(shop.at(180))} are closed" in (await mesh.command("consumer show sums")).out
    assert "`meshfold consumer differences sums" in " ".join(await shop.warnings())
    await mesh.command("consumer accept-loss sums --yes")
    assert await shop.warnings() == []

    await mesh.command(f"consumer rewind sums --since {time_text(shop.at(60))} --yes")
    await mesh.advance(20)
    books = await mesh.restart(books)
    await shop.sell(till, (31, 1), (131, 1))
    assert await shop.rows(books) == {0: 100, 120: 8, 180: 3}
    assert await differences(shop) == [("tea", 0, 100, 141)]


async def test_a_stopped_pipeline_is_closed_and_a_cancelled_rewind_reopens_nothing(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    shop = Shop(mesh)
    till, books = await mesh.start("till", ("books", summing()))
    await shop.sell(till, *SOLD)
    await mesh.stop(books)
    await shop.sell(till, (30, 40), (71, 1))

    assert not (await close(shop, 60))["done"]
    assert "does not run" in (await mesh.command("consumer differences sums", check=False)).err
    await mesh.command("consumer rewind sums --yes")
    assert "has yet to change" in (await mesh.command("consumer close sums --until 1s", check=False)).err
    await mesh.command("consumer cancel sums")
    books = await mesh.start(("books", summing()))
    await mesh.advance(10)

    assert await shop.rows(books) == {0: 100, 60: 6, 180: 1}
    assert "future" in (await mesh.command("consumer close sums --until 2200-01-01", check=False)).err


@pytest.mark.mesh(
    rules='[roles.all]\nreads = ["*/shop/*"]\nreads_since = 2020-01-01\npublishes = ["*/shop/*"]\n'
    'runs = ["sums"]\n[nodes]\nall = ["*"]'
)
@pytest.mark.parametrize("change", ["partitions", "node"])
async def test_the_closed_time_outlives_a_checkpoint(simulated_mesh: SimulatedMesh, change: str) -> None:
    mesh = simulated_mesh
    shop = Shop(mesh)
    till, books = await mesh.start("till", ("books", summing()))
    await shop.sell(till, *SOLD)
    await close(shop, 180)
    await shop.sell(till, (30, 40), (130, 7))

    if change == "node":
        books = await mesh.replace(books)
    else:
        books = await mesh.restart(books, summing(partitions=2))
    await mesh.advance(30)
    await shop.sell(till, (31, 1))

    assert await shop.rows(books) == ROWS
    assert await differences(shop) == [("tea", 0, 100, 141), ("tea", 120, None, 7)]
    assert {task.closed_ns for task in await find_consumer(books, "sums")} == {shop.at(180)}


async def test_a_rewind_upstream_leaves_closed_results(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    shop = Shop(mesh)
    office = app_of(
        lambda node: node.pipe(MINUTES).tumbling_window("2m", aggregate=mf.sum_()).into(ROLLUPS, name="bills")
    )
    till, books, _ = await mesh.start("till", ("books", summing(closed_after="0s")), ("office", office))
    await shop.sell(till, *SOLD, (400, 1))
    await close(shop, 120, "bills")
    await shop.sell(till, (30, 40), (130, 7))
    assert await shop.rows(books) == ROWS | {240: 1}
    assert "dropped as late" in " ".join(await shop.warnings())

    await mesh.command("consumer rewind sums --yes")
    await mesh.advance(30)

    assert await shop.rows(books, ROLLUPS) == {0: 105, 120: 8, 240: 1}
    assert await differences(shop, name="bills") == [("tea", 0, 105, 145)]
    assert "`meshfold consumer differences bills" in " ".join(await shop.warnings())


async def test_results_close_after_a_duration_and_a_long_list_is_cut(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    shop = Shop(mesh)
    shop.start_ns = (time.time_ns() // MINUTE - 60) * MINUTE
    till, books = await mesh.start("till", ("books", summing(closed_after="30m")))
    await shop.sell(till, *SOLD, (3000, 1), (3100, 1))
    await shop.sell(till, (30, 40), (71, 1), (191, 1), (3001, 1))
    assert await shop.rows(books) == ROWS | {240: 1, 3000: 2}

    monkeypatch.setattr(difference_lists, "PAGE_BYTES", 1)
    monkeypatch.setattr(difference_lists, "DIFFERENCES_MAX", 2)
    cut = await mesh.command("consumer differences sums", check=False)
    _, *rows, last = cut.out.splitlines()
    assert [row.split()[-2:] for row in rows] == [["5", "6"], ["1", "2"]]
    assert "the list is cut" in last
    assert await differences(shop, last.partition("pass ")[2]) == [("tea", 0, 100, 140)]
    with pytest.raises(WiringError, match="closed_after cannot be 35"):
        books.pipe(SALES).into(ROLLUPS, closed_after=35)


@pytest.mark.mesh(
    rules='[roles.till]\npublishes = ["till/shop/*"]\n'
    '[roles.deputy]\nreads = ["till/shop/*"]\nruns = ["sums"]\n'
    '[roles.books]\nreads = ["*/shop/*"]\npublishes = ["shared/shop/*"]\nruns = ["sums"]\n'
    '[nodes]\ntill = ["till"]\ndeputy = ["deputy"]\nbooks = ["books"]'
)
async def test_closing_needs_control_and_the_values_need_the_output(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    shop = Shop(mesh)
    till, deputy, books = await mesh.start("till", "deputy", ("books", summing(failover=True)))
    await shop.sell(till, *SOLD)
    query = ClosePeriod(ConsumerName("sums"), shop.at(60))
    with pytest.raises(GrantDenied):
        await till.admin.query(CONSUMER_CLOSE, query)
    with pytest.raises(WiringError, match="has not ended"):
        await deputy.admin.query(CONSUMER_CLOSE, ClosePeriod(query.consumer, shop.at(10**6)))
    await close(shop, 60)
    await shop.sell(till, (30, 40))

    tasks = await find_consumer(books, "sums")
    (shown,) = (await list_differences(books, tasks, 0, None)).differences
    (hidden,) = (await list_differences(deputy, tasks, 0, None)).differences
    assert (shown.stored, shown.recomputed) == (100, 140)
    assert (hidden.key, hidden.stored, hidden.recomputed, hidden.omitted) == ("tea", None, None, "permission")
    with pytest.raises(GrantDenied):
        await list_differences(till, tasks, 0, None)
    assert "close consumer" in (await mesh.command("node audit --node hub")).out


@pytest.fixture
def level_4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy_store, "NEWEST_LEVEL", 4)


async def test_raising_the_level_closes_the_past(level_4: None, simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    shop = Shop(mesh)
    till, books = await mesh.start("till", ("books", summing()))
    await shop.sell(till, *SOLD)
    await shop.sell(till, (30, 40))
    assert await shop.rows(books) == ROWS
    assert "dropped as late" in " ".join(await shop.warnings())
    for command in ("close sums --until 1h", "differences sums"):
        assert "meshfold upgrade finish" in (await mesh.command(f"consumer {command}", check=False)).err

    await mesh.command("upgrade finish")
    await mesh.advance(5)
    await shop.sell(till, (310, 1))
    await shop.sell(till, (71, 1), (251, 2))

    assert await shop.rows(books) == ROWS | {240: 3}
    assert await differences(shop) == [("tea", 0, 100, 140), ("tea", 60, 5, 6)]
