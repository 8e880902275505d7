"""A node that may run a consumer with failover can do damage that outlasts it. A new name repairs that."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.forgery import store_as, task_id
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.checkpoints.records import CHANGELOG_RECORD, ChangelogRecord
from meshfold_mesh.log import ProducerId, Sections
from meshfold_mesh.member.consumer_names import TaskName

RULES = """
[roles.runner]
reads = ["kiln/>"]
publishes = ["plant/alarms/*"]
runs = ["alarm", "alarm-2"]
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


def controller(name: str) -> Any:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(CELSIUS).into(ALARMS, name=name, failover=True)

    return app


async def store_future_outputs(node: mf.Node) -> None:
    (first,) = await node.history(ALARMS)
    stolen = task_id(node, TASK).with_incarnation(first.incarnation)
    await store_as(node, ALARMS, stolen, 2, [-1, -2, -3], token=1)


async def store_future_claim(node: mf.Node) -> None:
    claim = Sections(1, 1, b"", CHANGELOG_RECORD.encode(ChangelogRecord("claim", 2**30)))
    log = parts_of(node).store.routes.log
    await node._lifecycle.reply(log.append(TASK.changelog, claim, producer_id=ProducerId.named("claim")))


@pytest.mark.parametrize("attack", [store_future_outputs, store_future_claim])
async def test_a_new_name_frees_a_consumer_from_what_a_retired_runner_has_stored(
    simulated_mesh: SimulatedMesh, attack: Any
) -> None:
    mesh = simulated_mesh
    kiln, thief, pager = await mesh.start("kiln", ("ctl-1", controller("alarm")), "pager")
    paged: list[int] = []
    pager.on(ALARMS, name="page")(lambda value: paged.append(value))
    await kiln.publish(CELSIUS, 1)
    await mesh.until(lambda: paged)
    await mesh.advance("5s")
    mesh.allow_failures("ctl-1")
    await attack(thief)
    await mesh.stop("ctl-1")
    await mesh.command("node retire ctl-1")
    await mesh.start(("ctl-2", controller("alarm")))
    await kiln.publish(CELSIUS, 2)
    await mesh.advance("30s")
    status = (await mesh.command("status", check=False)).out
    assert ("which its election has not issued" in status) == (attack is store_future_claim)
    assert 2 not in paged, "the limit in docs/status.md no longer exists"
    await mesh.restart("ctl-2", controller("alarm-2"))
    await kiln.publish(CELSIUS, 3)
    await mesh.until(lambda: 3 in paged)
    assert paged[-3:] == [1, 2, 3]
