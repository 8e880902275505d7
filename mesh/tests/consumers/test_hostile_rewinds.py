"""The rewinds of a modified runner affect only its own routes, are charged to it, and end with it."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.core.errors import TooLarge
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.protocol.consumers import (
    CONSUMER_COMMAND,
    CONSUMER_REGISTER,
    CONSUMER_TASKS,
    TASK_PROGRESS,
    ConsumerName,
    RegisterTask,
    SetTasks,
    SubmitCommand,
    TaskProgress,
)

RULES = """
[roles.line]
runs = ["line"]
publishes = ["meters/own-0/kwh", "meters/own-1/kwh", "meters/own-2/kwh"]
[roles.meters]
publishes = ["meters/m1/kwh"]
[roles.centre]
reads = ["meters/>"]
[nodes]
line = ["line-1"]
centre = ["centre"]
meters = ["meters"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]
ENERGY = mf.route("meters/{meter}/kwh", int, retention="30d")
SUMS = mf.route("centre/energy/sums", int, retention="30d")
OWN = [ENERGY.of(f"own-{number}") for number in range(3)]


async def sums(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(ENERGY).scan(mf.sum_()).into(SUMS, name="sums")


async def register(node: mf.Node, task: str, token: int, **fields: Any) -> None:
    progress = TASK_PROGRESS.encode(TaskProgress([], **fields))
    await node.admin.query(CONSUMER_REGISTER, RegisterTask("line", task, "pipeline", token, progress))


async def claim_rewind(node: mf.Node, routes: Sequence[mf.Route[int]], states: int) -> None:
    """Report a rewind that never ends, and that supersedes this many states on some routes."""
    for number in range(states):
        await register(node, f"p{number // 64}", 1, state_id=number.to_bytes(3))
    await register(node, "main", 2)
    await node.admin.query(CONSUMER_TASKS, SetTasks("line", ["main"], 2))
    await node.admin.query(CONSUMER_COMMAND, SubmitCommand(ConsumerName("line"), "1", "seek_backward"))
    outputs = [route.addr.tag for route in routes]
    await register(node, "main", 2, state_id=b"new", recomputed_ns=0, is_recomputing=True, outputs=outputs)


async def rewind_sums(mesh: SimulatedMesh, centre: mf.Node) -> None:
    """Rewind the pipeline of the centre, and wait for its new results."""
    before = [event.incarnation for event in await centre.history(SUMS)]
    await mesh.command("consumer rewind sums --yes")
    await mesh.advance("20s")
    after = [event.incarnation for event in await centre.history(SUMS)]
    assert len(after) == len(before) > 0
    assert set(after).isdisjoint(before)


async def test_a_runner_supersedes_nothing_on_routes_that_it_may_not_write(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    centre, meters, line = await mesh.start(("centre", sums), "meters", "line-1")
    await meters.publish(ENERGY.of("m1"), 1, until="broker")
    await line.publish(OWN[0], 1, until="broker")
    await claim_rewind(line, [ENERGY.of("m1"), SUMS, OWN[0]], states=2)
    log = parts_of(centre).store.routes.log

    async def superseded() -> list[str]:
        async with log.follow([ENERGY, SUMS], ReaderOffset()) as reader:
            async for _ in reader.backlog():
                pass
            return list(reader.entries.following.supersessions)

    assert await centre._lifecycle.reply(superseded()) == [OWN[0].address]


async def test_a_runner_pays_for_the_records_of_its_rewinds(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    centre, line = await mesh.start(("centre", sums), "line-1")
    for route in OWN:
        await line.publish(route, 1, until="broker")
    with pytest.raises(TooLarge, match=r"line-1 has exceeded its budget of \d+ bytes of records of rewinds"):
        await claim_rewind(line, OWN, states=256 * 9)
    await mesh.advance("5s")
    await rewind_sums(mesh, centre)


async def test_no_rewind_waits_for_that_of_a_retired_runner(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    centre, line = await mesh.start(("centre", sums), "line-1")
    await line.publish(OWN[0], 1, until="broker")
    await mesh.advance("5s")
    await claim_rewind(line, OWN[:1], states=0)
    mesh.kill(line)
    await mesh.command("node retire line-1")
    await rewind_sums(mesh, centre)
