"""What the commands say after a producer was killed, a request was refused, or a task has failed."""

import asyncio
from typing import Any

import pytest

from mesh.tests.support.failover import LEASE_S, worker
from mesh.tests.support.killing import killed
from mesh.tests.support.lying import command
from mesh.tests.support.node_parts import parts_of, silent_at
from mesh.tests.support.reporting import found_at
from mesh.tests.support.storing import COUNTS, eventually, store
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Schema, route
from meshfold.core.errors import StoreUnavailable
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.problem import ProblemKind
from meshfold_mesh.protocol.report import REPORT, ReportQuery

LEVEL = route("edge", "tank", "level", schema=Schema.int())
RATIO = route("line", "out", "ratio", schema=Schema.float(), retention="7d")
pytestmark = pytest.mark.slow


async def test_a_killed_producer_is_named_and_its_tail_is_not_shown_as_no_loss(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        edge = await mesh.node("edge").__aenter__()
        await edge.bridge.share(LEVEL).ready(WAIT_S)
        await hub.bridge.read(LEVEL).ready(WAIT_S)
        edge.bridge.graph.publish(LEVEL, 7)
        await until(lambda: hub.bridge.graph.latest(LEVEL) is not None)
        await killed(edge)
        await until(lambda: silent_at(hub) == ["edge"])
        top, show, latest = await asyncio.gather(
            command(mesh, "route", "top"),
            *(command(mesh, "route", verb, LEVEL.text) for verb in ("show", "latest")),
        )
    assert "0 + unknown tail" in top.out
    assert "0 lost + an unknown tail" in show.out and show.code == 1
    assert " 7 " in latest.out and "no response from edge" in latest.out and latest.code == 1


async def test_the_latest_stored_event_needs_no_producer(simulated_mesh: SimulatedMesh) -> None:
    line = await simulated_mesh.start("line")
    await line.publish(RATIO, 0.5, until="broker")
    simulated_mesh.kill("line")
    await simulated_mesh.advance("60s")
    latest = await simulated_mesh.command(f"route latest {RATIO.text}", check=False)
    assert " 0.5 " in latest.out and "no response" not in latest.out
    assert latest.code == 0
    assert (await simulated_mesh.command(f"route latest {RATIO.text} --key none", check=False)).code == 1


async def test_a_failover_pipeline_is_found_by_its_name_and_its_failures_outlast_a_takeover(
    mesh: LocalMesh,
) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, worker(mesh, "a") as a, worker(mesh, "b") as b:
        shared = await edge.bridge.share(COUNTS).ready(WAIT_S)
        first, second = [
            await node.pipeline("ratio", failover=True, lease=LEASE_S)(
                lambda graph: graph.pipe(COUNTS).map(lambda one: 1 / one).into(RATIO)
            ).ready(WAIT_S)
            for node in (a, b)
        ]
        assert (await command(mesh, "control", "leader", "ratio")).out.startswith("a leads ratio")
        await store(edge, shared, [0, 1])
        await eventually(
            lambda: parts_of(a).consumer_runtime.task_rows(with_progress=False)[0].counters["failed"]
        )
        await first.close()
        await eventually(lambda: second.running)
        await eventually(lambda: second.counters["failed"] >= 4)
        async with asyncio.timeout(WAIT_S):
            while "ratio" not in await found_at(b, ProblemKind.DEAD_LETTERS):  # noqa: ASYNC110 - it polls
                await asyncio.sleep(0.1)


async def test_a_reader_that_waits_for_the_store_is_a_problem_during_each_attempt(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[list[str]] = []

    async def fail(_: Any) -> None:
        seen.append(parts_of(hub).diagnostics.problems.lines())
        raise StoreUnavailable("no leader")

    async with mesh.node("hub") as hub:
        monkeypatch.setattr(EntryReader, "_open", fail)
        hub.bridge.read(COUNTS, since="first")
        await until(lambda: len(seen) > 1)
        assert "hub: a reader of the store is waiting: no leader" in seen[1]


async def test_the_first_query_after_an_unclean_stop_is_not_counted_as_refused(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        await killed(await mesh.node("edge").__aenter__())
        async with mesh.node("edge"):
            assert "age" not in (await hub.admin.query(REPORT, ReportQuery(), node="edge")).rejected
