"""What a retired node has stated in the name of a consumer with failover holds back and taints no result."""

import asyncio
import time
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from msgspec import structs

import meshfold as mf
from mesh.tests.support.forgery import store_reports_as, task_id
from meshfold.core.errors import MeshfoldError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.failover.handover import Handover
from meshfold_mesh.consumers.failover.roster import TaskReport
from meshfold_mesh.durable import ProducerId
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.consumers import (
    CONSUMER_LIST,
    CONSUMER_REGISTER,
    TASK_PROGRESS,
    ListTasks,
    RegisterTask,
)
from meshfold_mesh.protocol.elections import CONSUMER_ROSTER, CandidateReport
from meshfold_mesh.protocol.producer_groups import DURABLE_JOIN_GROUP, JoinGroup
from meshfold_native import Gap, Report, end_report

RULES = """
[roles.runner]
reads = ["*/energy/>"]
publishes = ["plant/bill/*"]
runs = ["billing"]
reads_since = 2020-01-01
[roles.shop]
publishes = ["plant/bill/*"]
[roles.office]
reads = [">"]
[nodes]
runner = ["worker-*"]
shop = ["shop"]
office = ["office"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]
KWH = mf.route("{meter}/energy/kwh", int, retention="30d")
BILL = mf.route("plant/bill/all", int, retention="30d")
TOTALS = mf.route("office/bill/totals", int, retention="30d")
YEAR_NS = 365 * 86_400 * 10**9
WIDTH_S = 4


async def worker(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(KWH).into(BILL, name="billing", failover=True)


async def office(node: mf.Node, stop: asyncio.Event) -> None:
    shared = node.pipe(BILL).key_by(lambda _: "all")
    shared.tumbling_window(f"{WIDTH_S}s", idle=WIDTH_S, aggregate=mf.count()).into(TOTALS, name="totals")


def running(mesh: SimulatedMesh, name: str) -> mf.Node:
    node = mesh.node(name)
    assert node is not None
    return node


async def publish(mesh: SimulatedMesh, *names: str, windows: int = 3) -> int:
    """Let each node publish in the middle of the next windows. Return the start of the first."""
    await mesh.advance(WIDTH_S - time.time() % WIDTH_S + WIDTH_S / 2)
    start_ns = time.time_ns() // (WIDTH_S * 10**9) * WIDTH_S * 10**9
    for _ in range(windows):
        for name in names:
            await running(mesh, name).publish(BILL if name == "shop" else KWH.of(name), 1)
        await mesh.advance(WIDTH_S)
    await mesh.advance(6)
    return start_ns


async def totals(mesh: SimulatedMesh, start_ns: int) -> list[tuple[int, bool]]:
    """Return the first two totals from a time on if they are final, each with whether it is tainted."""
    events = await running(mesh, "office").history(TOTALS)
    end_ns = start_ns + 2 * WIDTH_S * 10**9
    final = (event for event in events if start_ns < event.time <= end_ns and not event.provisional)
    return [(event.value, "STATE_PARTIAL" in event.taints) for event in final]


async def stolen_standby(mesh: SimulatedMesh) -> mf.Node:
    await mesh.start("meter", ("worker-1", worker), ("office", office))
    await publish(mesh, "meter", windows=1)
    thief: mf.Node = await mesh.start("worker-2")
    await thief.publish(BILL, 0, until="broker")
    return thief


async def state(thief: mf.Node, task: str, report: bytes) -> None:
    await thief.admin.query(DURABLE_JOIN_GROUP, JoinGroup(BILL.address, "billing"))
    await store_reports_as(thief, BILL, {task_id(thief, TaskName("billing", task)): report})


async def register(thief: mf.Node, task: str, token: int = 2**30, **fields: Any) -> None:
    (real,) = (await thief.admin.query(CONSUMER_LIST, ListTasks("billing"))).tasks
    progress = TASK_PROGRESS.encode(structs.replace(real.progress, **fields))
    await thief.admin.query(CONSUMER_REGISTER, RegisterTask("billing", task, "pipeline", token, progress))


async def retire(mesh: SimulatedMesh, name: str) -> None:
    mesh.kill(name)
    await mesh.command(f"node retire {name}")
    await mesh.advance(15)


async def status(mesh: SimulatedMesh) -> str:
    return " ".join((await mesh.command("status", check=False)).out.split())


async def expect_invented_producer(thief: mf.Node) -> None:
    await state(thief, "main", end_report([b"invented"]))


async def report_future_gaps(thief: mf.Node) -> None:
    gap = Gap("source", time.time_ns(), time.time_ns() + YEAR_NS)
    await state(thief, "main", Report().gap(gap).gap(gap, 7).encode())


async def stall_origins(thief: mf.Node) -> None:
    report = Report().clock(time.time_ns(), 0, 7).backlog(time.time_ns() + YEAR_NS, 8).missing(True)
    await state(thief, "main", report.written_before(1).encode())


async def invent_task(thief: mf.Node) -> None:
    await state(thief, "9", Report().clock(time.time_ns(), 0).encode())


async def invent_registered_task(thief: mf.Node) -> None:
    await invent_task(thief)
    await register(thief, "9")


async def invent_token(thief: mf.Node) -> None:
    group = (await thief.admin.query(DURABLE_JOIN_GROUP, JoinGroup(BILL.address))).group
    report = Report().clock(time.time_ns(), 0).encode()
    await store_reports_as(thief, BILL, {ProducerId.named("token", group=group): report})


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "attack",
    [
        expect_invented_producer,
        report_future_gaps,
        stall_origins,
        invent_task,
        invent_registered_task,
        invent_token,
    ],
)
async def test_forged_reports_end_with_the_retirement(simulated_mesh: SimulatedMesh, attack: Any) -> None:
    mesh = simulated_mesh
    await attack(await stolen_standby(mesh))
    await mesh.advance(1)
    await mesh.restart("office")
    await retire(mesh, "worker-2")
    start_ns = await publish(mesh, "meter")
    assert await totals(mesh, start_ns) == [(1, False)] * 2
    await mesh.command("consumer rewind totals --yes")
    await mesh.advance(8)
    assert await totals(mesh, start_ns) == [(1, False)] * 2


async def test_results_wait_for_the_successor_of_a_retired_node_and_for_its_offline_input(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.start("meter", "truck", "shop", ("worker-1", worker), ("office", office))
    await publish(mesh, "meter", "truck", "shop", windows=1)
    await retire(mesh, "worker-1")
    without_worker_ns = await publish(mesh, "meter", "truck", "shop")
    assert await totals(mesh, without_worker_ns) == []
    outage = mesh.disconnect("truck")
    await mesh.start(("worker-2", worker))
    without_truck_ns = await publish(mesh, "meter", "truck", "shop")
    assert await totals(mesh, without_worker_ns) == [(3, False)] * 2
    assert await totals(mesh, without_truck_ns) == []
    outage.end()
    await mesh.advance(15)
    assert await totals(mesh, without_truck_ns) == [(3, False)] * 2


async def test_many_invented_tasks_end_without_the_real_one(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.start("meter", "shop", ("worker-1", worker), ("office", office))
    await publish(mesh, "meter", windows=1)
    for task in range(12):
        await state(running(mesh, "worker-1"), str(task), Report().clock(time.time_ns(), 0).encode())
    await retire(mesh, "worker-1")
    start_ns = await publish(mesh, "meter", "shop")
    assert await totals(mesh, start_ns) == []
    await mesh.start(("worker-2", worker))
    await mesh.advance(10)
    assert await totals(mesh, start_ns) == [(2, False)] * 2


async def test_unregistering_a_consumer_without_nodes_ends_its_origins(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.start("meter", "shop", ("worker-1", worker), ("office", office))
    await publish(mesh, "meter", "shop", windows=1)
    await retire(mesh, "worker-1")
    before_ns = await publish(mesh, "meter", "shop")
    assert "`meshfold consumer unregister billing`" in await status(mesh)
    await mesh.command("consumer unregister billing")
    await mesh.advance(2)
    after_ns = await publish(mesh, "shop")
    assert await totals(mesh, before_ns) == [(1, True)] * 2
    assert await totals(mesh, after_ns) == [(1, False)] * 2


@pytest.mark.soak_variants
@pytest.mark.parametrize("token", [2**30, 0], ids=["with failover", "without failover"])
async def test_no_rewind_waits_for_a_task_that_a_retired_node_has_invented(
    simulated_mesh: SimulatedMesh, token: int
) -> None:
    mesh = simulated_mesh
    thief = await stolen_standby(mesh)
    await register(thief, "9", token)
    if not token:
        await mesh.command("consumer rewind billing --node worker-2 --yes")
    await retire(mesh, "worker-2")
    await mesh.command("consumer rewind billing --node worker-1 --yes")
    await mesh.advance(20)
    tasks = (await running(mesh, "office").admin.query(CONSUMER_LIST, ListTasks())).tasks
    assert [task.name for task in tasks if task.progress.command.id] == ["billing"]
    assert not [task for task in tasks if task.failover and task.command]


async def test_a_task_with_a_malformed_input_is_rejected(simulated_mesh: SimulatedMesh) -> None:
    """Each rewind that reaches it would fail."""
    thief = await stolen_standby(simulated_mesh)
    with pytest.raises(MeshfoldError, match="is not a route"):
        await register(thief, "9", ordered_inputs=["main"])


async def test_a_forged_candidate_does_not_make_a_worker_repeat_a_handover_without_a_pause(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    thief = await stolen_standby(mesh)
    # It claims both to run another task, and to wait for a handover.
    report = msgspec.msgpack.encode({"other": TaskReport(2**30, 0, False, {}, waits=True)})
    with patch.object(Handover, "run", autospec=True, side_effect=Handover.run) as handover:
        await thief.admin.query(CONSUMER_ROSTER, CandidateReport("billing", 3000, report))
        await mesh.advance(3)
    assert 1 <= handover.call_count <= 4
    await retire(mesh, "worker-2")
    assert await totals(mesh, await publish(mesh, "meter")) == [(1, False)] * 2
