"""A sink with transactions changes from the superseded results to the recomputed ones in one commit."""

import asyncio
from datetime import timedelta
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest

import meshfold as mf
from mesh.tests.consumers.test_chain_rewinds import START, app
from mesh.tests.support.transactional_table import TransactionalTable
from meshfold.connectors import Parquet
from meshfold.core import Taint
from meshfold.testing import SimulatedMesh

LITRES = mf.route("truck/fuel/litres", int, retention="30d")
SUMS = mf.route("fleet/fuel/sums", int, retention="30d")
RULES = """
[roles.worker]
reads = ["truck/>", "fleet/>"]
publishes = ["fleet/>"]
runs = ["sums", "sums-table"]
[nodes]
worker = ["worker", "db", "truck"]
"""
#: litres by the minute since the start
READINGS = {0: 1, 1: 2, 60: 3, 90: 4, 180: 0}

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]


class Plant:
    """A pipeline that adds up readings, and a sink of its results."""

    def __init__(self, mesh: SimulatedMesh, **options: Any) -> None:
        self.mesh = mesh
        self.options = options
        self.table = TransactionalTable()
        self.sink = app(lambda node: node.sink("table", self.table, of=SUMS))

    async def start(self) -> None:
        self.truck, *_ = await self.mesh.start("truck", "worker", ("db", self.sink))
        await self.deploy("1m", 1)
        for minute, litres in READINGS.items():
            await self.truck.publish(LITRES, litres, time=START + timedelta(minutes=minute), until="broker")
        await self.wait_for([1, 2, 3, 4])
        await self.mesh.advance(6)
        self.table.versions = [[1, 2, 3, 4]]

    async def deploy(self, width: str, factor: int) -> None:
        def declare(node: mf.Node) -> None:
            sums = (
                node.pipe(LITRES)
                .map(lambda litres: litres * factor)
                .tumbling_window(width, aggregate=mf.sum_())
            )
            sums.map(int).into(SUMS, name="sums", **self.options)

        if self.mesh.node("worker") is not None:
            await self.mesh.stop("worker")
        await self.mesh.start(("worker", app(declare)))
        await self.mesh.advance(3)

    async def rewind(self) -> None:
        await self.mesh.command("consumer rewind sums --yes")

    async def wait_for(self, values: list[int]) -> None:
        await self.table.wait_for(self.mesh, values)


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", [{"partitions": 2}, {}], ids=["partitions", "local"])
async def test_each_commit_has_one_version_of_the_results(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    plant = Plant(simulated_mesh, **options)
    await plant.start()
    await plant.deploy("1h", 10)
    plant.table.failures = ["write", "commit", "response"]
    await plant.rewind()
    await plant.wait_for([30, 70])
    # This version has no final result yet.
    await plant.deploy("30d", 10)
    await simulated_mesh.advance(10)
    await plant.rewind()
    await plant.wait_for([])
    assert plant.table.versions == [[1, 2, 3, 4], [30, 70], []]
    assert not plant.table.failures
    assert not (await simulated_mesh.status()).problems


async def test_a_sink_that_stops_during_its_transaction_loses_nothing(simulated_mesh: SimulatedMesh) -> None:
    plant = Plant(simulated_mesh)
    await plant.start()
    await plant.deploy("1h", 10)
    plant.table.may_commit.clear()
    await plant.rewind()
    await simulated_mesh.advance(10)
    assert plant.table.uncommitted_values == [30, 70]
    simulated_mesh.kill("db")
    plant.table.may_commit.set()
    await simulated_mesh.start(("db", plant.sink))
    await plant.wait_for([30, 70])
    assert plant.table.versions == [[1, 2, 3, 4], [30, 70]]


async def test_other_writers_do_not_wait_for_a_rewind_and_a_second_one_replaces_it(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    plant = Plant(mesh)
    await plant.start()
    await mesh.stop("db")
    await plant.deploy("1h", 10)
    await plant.rewind()
    await mesh.advance(10)
    await mesh.stop("worker")
    await plant.rewind()
    await mesh.start(("db", plant.sink))
    # A taint alone does not make an event the result of a rewind.
    await plant.truck.publish(SUMS, 5, taints=[Taint.STATE_RECOMPUTED], until="broker")
    await plant.wait_for([1, 2, 3, 4, 5])
    await mesh.advance(5)
    assert "it keeps the earlier results of fleet/fuel/sums" in str((await mesh.status()).warnings)
    mesh.kill("db")
    await mesh.start(("db", plant.sink))
    await plant.deploy("1h", 100)
    await plant.wait_for([5, 300, 700])
    assert plant.table.versions == [[1, 2, 3, 4], [1, 2, 3, 4, 5], [5, 300, 700]]


@pytest.mark.soak_variants
@pytest.mark.parametrize("failover", [False, True], ids=["outbox", "failover"])
async def test_a_sink_next_to_a_running_pipeline_writes_each_result_once(
    simulated_mesh: SimulatedMesh, failover: bool
) -> None:
    mesh = simulated_mesh
    table = TransactionalTable()
    table.batch = 100
    truck, db = await mesh.start("truck", "db")
    factor = 1
    sums = db.pipe(LITRES).map(lambda litres: litres * factor).tumbling_window("1m", aggregate=mf.sum_())
    sums.map(int).into(SUMS, name="sums")
    db.sink("sums-table", table, of=SUMS, failover=failover)

    async def publish(minutes: range, pause_s: float) -> None:
        for minute in minutes:
            await truck.publish(LITRES, 1, time=START + timedelta(minutes=minute), until="broker")
            await mesh.advance(pause_s)

    await publish(range(101), 0.01)
    await table.wait_for(mesh, [1] * 100)
    await mesh.advance(6)
    factor = 2
    table.versions = [[1] * 100]
    await asyncio.gather(mesh.command("consumer rewind sums --yes"), publish(range(101, 131), 0.1))
    await table.wait_for(mesh, [2] * 130)
    # The edit applies to new results at once, and to the earlier ones with the rewind.
    assert {version.count(1) for version in table.versions} <= {0, 100, 101}
    assert [len(version) for version in table.versions] == sorted(map(len, table.versions))
    await mesh.advance(6)
    assert table.versions[-1] == [2] * 130
    assert not (await mesh.status()).problems


async def test_a_parquet_folder_gets_the_recomputed_rows_without_its_linger(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    def values() -> list[int]:
        tables = map(pyarrow.parquet.read_table, tmp_path.glob("*.parquet"))
        return sorted(value for table in tables for value in table["value"].to_pylist())

    plant = Plant(mesh := simulated_mesh)
    plant.sink = app(lambda node: node.sink("table", Parquet(tmp_path), of=SUMS))
    truck, *_ = await mesh.start("truck", "worker", ("db", plant.sink))
    await plant.deploy("1m", 1)
    for minute, litres in READINGS.items():
        await truck.publish(LITRES, litres, time=START + timedelta(minutes=minute), until="broker")
    await mesh.advance(2)
    await mesh.restart("db")
    assert values() == [1, 2, 3, 4]

    await plant.deploy("1m", 10)
    await mesh.command("consumer rewind sums --yes")
    await mesh.advance(20)

    assert values() == [10, 20, 30, 40]
