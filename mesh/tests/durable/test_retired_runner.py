"""What a node that may run a consumer with failover has stored ends with its retirement, or with a rewind."""

import asyncio
from functools import partial
from itertools import count
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.forgery import store_as, task_id
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.checkpoints.records import CHANGELOG_RECORD, ChangelogRecord
from meshfold_mesh.durable import ProducerId, Sections
from meshfold_mesh.durable.offset import RUNS_MAX
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.producer_groups import DURABLE_JOIN_GROUP, JoinGroup

RULES = """
[roles.runner]
reads = ["kiln/>"]
publishes = ["plant/alarms/*"]
runs = ["alarm"]
reads_since = 2020-01-01
[roles.pager]
reads = [">"]
[nodes]
runner = ["ctl-*"]
pager = ["pager"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]
CELSIUS = mf.route("kiln/thermal/celsius", int, retention="7d")
ALARMS = mf.route("plant/alarms/all", int, retention="7d")
TASK = TaskName("alarm", "main")


async def controller(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(CELSIUS).into(ALARMS, name="alarm", failover=True)


async def store_future_outputs(node: mf.Node) -> None:
    (first,) = await node.history(ALARMS)
    stolen = task_id(node, TASK).with_incarnation(first.incarnation)
    await node.admin.query(DURABLE_JOIN_GROUP, JoinGroup(ALARMS.address, TASK.consumer))
    await store_as(node, ALARMS, stolen, 2, [-1, -2, -3], token=1)


async def store_future_runs(node: mf.Node) -> None:
    """Store so many runs that a reader keeps only the time of the first, which ends in the future."""
    for number in range(RUNS_MAX + 1):
        stolen = task_id(node, TASK).with_incarnation(number.to_bytes(8))
        await store_as(node, ALARMS, stolen, 1, [-1], token=1)
    clock = parts_of(node).me.clock
    ahead = clock.stamp() + (50_000 << 16)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clock, "stamp", partial(next, count(ahead)))
        for number in range(1, 2 * RUNS_MAX + 2):
            stolen = task_id(node, TASK).with_incarnation(number.to_bytes(8))
            await store_as(node, ALARMS, stolen, 2, [-1], token=1)


async def store_record(node: mf.Node, record: ChangelogRecord) -> None:
    batch = Sections(1, 1, b"", CHANGELOG_RECORD.encode(record))
    log = parts_of(node).store.routes.log
    await node._lifecycle.reply(log.append(TASK.changelog, batch, producer_id=ProducerId.named("forged")))


async def store_future_claim(node: mf.Node) -> None:
    await store_record(node, ChangelogRecord("claim", 2**30))


async def mark_last_commit(node: mf.Node) -> None:
    log = parts_of(node).store.routes.log

    async def mark() -> None:
        await log.declarations.trim(
            TASK.changelog, 1, await log.declarations.generation(TASK.changelog), 2**63 - 1
        )

    await node._lifecycle.reply(mark())


async def attacked(
    mesh: SimulatedMesh, attack: Any, *, is_standby: bool = False
) -> tuple[mf.Node, list[int]]:
    """Let `ctl-1` attack and retire it, and have `ctl-2` continue. Return the kiln, and what is paged."""
    first, second = ("ctl-2", "ctl-1") if is_standby else ("ctl-1", "ctl-2")
    kiln, _, pager = await mesh.start("kiln", (first, controller), "pager")
    paged: list[int] = []
    pager.on(ALARMS, name="page")(lambda value: paged.append(value))
    await kiln.publish(CELSIUS, 1)
    await mesh.until(lambda: paged)
    if is_standby:
        await mesh.start((second, controller))
    await mesh.advance("6s")
    mesh.allow_failures("ctl-1")
    await attack(mesh.node("ctl-1"))
    mesh.kill("ctl-1")
    await mesh.command("node retire ctl-1")
    if not is_standby:
        await mesh.start((second, controller))
    return kiln, paged


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("attack", "is_standby"),
    [(store_future_outputs, False), (store_future_outputs, True), (store_future_runs, False)],
)
async def test_forged_outputs_suppress_none_after_the_retirement(
    simulated_mesh: SimulatedMesh, attack: Any, is_standby: bool
) -> None:
    kiln, paged = await attacked(simulated_mesh, attack, is_standby=is_standby)
    for value in (2, 3):
        await kiln.publish(CELSIUS, value)
    await simulated_mesh.until(lambda: 3 in paged)
    assert [value for value in paged if value > 0] == [1, 2, 3]


async def test_status_names_a_damaged_checkpoint_and_a_rewind_repairs_it(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    kiln, paged = await attacked(mesh, store_future_claim)
    await kiln.publish(CELSIUS, 2)
    await mesh.advance("20s")
    status = " ".join((await mesh.command("status", check=False)).out.split())
    assert "which its election has not issued" in status
    assert "`meshfold consumer rewind alarm`" in status
    await mesh.command("consumer rewind alarm --yes")
    await kiln.publish(CELSIUS, 3)
    await mesh.until(lambda: 3 in paged)
    await mesh.advance("15s")
    pager = mesh.node("pager")
    assert pager is not None
    assert sorted((await pager.history(ALARMS)).values) == sorted(paged) == [1, 2, 3]
    assert "consumer alarm" not in (await mesh.command("status", check=False)).out


async def test_a_consumer_continues_after_the_highest_commit_was_claimed(
    simulated_mesh: SimulatedMesh,
) -> None:
    simulated_mesh.allow_failures("outputs may be repeated or missing")
    kiln, paged = await attacked(simulated_mesh, mark_last_commit)
    for value in (2, 3):
        await kiln.publish(CELSIUS, value)
        await simulated_mesh.until(partial(paged.__contains__, value))
