"""A pipeline continues after the voters were rebuilt, which makes fencing tokens very large."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.failover import LEASE_S, collect, worker
from mesh.tests.support.separate_folders import LOCK, founded
from mesh.tests.support.storing import eventually, values
from mesh.tests.support.voting import WAIT_S
from meshfold.core import Action, Graph, Schema, route
from meshfold.security import Capability
from meshfold_mesh.member.enrolment import RootLock
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.voter.rebuild import rebuild

pytestmark = pytest.mark.slow

NUMBERS = route("line", "in", "numbers", schema=Schema.int(), retention="7d")
TOTALS = route("line", "out", "totals", schema=Schema.int(), retention="7d")
SQUARES = route("line", "out", "squares", schema=Schema.int(), retention="7d")


def add_up(graph: Graph) -> None:
    graph.pipe(NUMBERS).scan(lambda total, one: total + one, 0).into(TOTALS)


async def work_on(mesh: LocalMesh, name: str, number: int) -> tuple[list[int], list[int]]:
    """Let a new node run a failover pipeline and a queue for one more number.

    Return all their outputs so far.
    """
    mesh.grant(name, Capability(Action.REPLAY_READ, ">"))
    async with mesh.node("hub"), worker(mesh, name) as node, mesh.node("panel") as panel:
        node.share(NUMBERS)
        await node.pipeline("totals", failover=True, lease=LEASE_S)(add_up).ready(WAIT_S)
        rules: dict[str, Any] = {"capacity": 4, "job_lease": 600.0}
        async with node.queue("squares", NUMBERS, **rules, results=SQUARES, lease=LEASE_S).consumer() as jobs:
            node.graph.publish(NUMBERS, number)
            job = await asyncio.wait_for(jobs.areceive(), WAIT_S)
            await job.ack(job.value**2)
        totals = collect(panel, TOTALS)
        squares = collect(panel, SQUARES)
        await eventually(lambda: min(len(totals), len(squares)) >= number)
    return values(totals), values(squares)


async def test_a_failover_pipeline_and_a_queue_continue_after_two_rebuilds(mesh: LocalMesh) -> None:
    assert mesh.context is not None
    lock = RootLock.file(mesh.state_dir / "root.key")
    mesh.grant("panel", Capability(Action.REPLAY_READ, ">"))
    await work_on(mesh, "a", 1)
    await asyncio.to_thread(rebuild, mesh.context, "hub", lock)
    await work_on(mesh, "b", 2)
    await asyncio.to_thread(rebuild, mesh.context, "hub", lock)
    assert await work_on(mesh, "c", 3) == ([1, 3, 6], [1, 4, 9])


async def test_tokens_rise_if_a_copy_from_before_two_rebuilds_is_restored(tmp_path: Path) -> None:
    async with founded(tmp_path, "hub") as machines:
        await machines.stop("hub")
        shutil.copytree(tmp_path / "hub", tmp_path / "backup")
        index = 0
        policy = b""
        for from_copy in (False, False, True):
            if from_copy:
                shutil.rmtree(tmp_path / "hub")
                shutil.move(tmp_path / "backup", tmp_path / "hub")
            await asyncio.to_thread(rebuild, machines.context("hub"), "hub", LOCK, newer_policy=policy)
            await machines.start("hub")
            before = index
            index = await machines.nodes["hub"].control_log.put("app/hub/x", b"")
            assert before < index < 1 << 49
            policy = machines.control("hub").policy_store.record.encode()
            await machines.stop("hub")
