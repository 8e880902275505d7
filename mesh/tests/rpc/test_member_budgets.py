"""A member that exceeds a budget is the only one that is slowed or rejected, and `status` names it."""

import asyncio
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.raw_calls import raw_call
from meshfold.core.errors import ConfigError, TooLarge
from meshfold.testing import SimulatedMesh
from meshfold_core.concurrency.tasks import all_of
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.consumers import (
    CONSUMER_LIST,
    CONSUMER_REGISTER,
    InputCount,
    ListTasks,
    RegisterTask,
    TaskProgress,
)
from meshfold_mesh.protocol.contacts import CONTACTS, FindContacts
from meshfold_mesh.protocol.discovery import CLOCK
from meshfold_mesh.protocol.limits import (
    LINK_LIMITS,
    OPEN_CALLS,
    REQUEST_WORK,
    ROLE_LIMITS,
)
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery
from meshfold_mesh.rules import parse_rules
from meshfold_mesh.voter.policy.key_rotation import RotationPlan
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog

QUOTE = mf.call("pricing/sales/quote", int, int)
RULES = """
[roles.shop]
calls = ["pricing/sales/quote"]
{}
[nodes]
shop = ["shop-*"]
"""

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES.format(""))]


@pytest.fixture
def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    return simulated_mesh


async def replicas_of(mesh: SimulatedMesh, member: str) -> tuple[mf.Node, ...]:
    await mesh.start(member)
    await mesh.stop(member)
    mesh.add_replicas(member, "first", "second", "third")
    return await mesh.start("first", "second", "third")


async def query_with(node: mf.Node, values: int) -> None:
    await node.admin.query(raw_call(CLOCK.name), {"ignored": [0] * values}, node="hub")


async def test_a_member_and_its_replicas_get_one_turn_at_a_served_call(mesh: SimulatedMesh) -> None:
    replicas = await replicas_of(mesh, "shop-1")
    pricing, other = await mesh.start("pricing", "shop-2")
    served: list[int] = []

    @pricing.serve(QUOTE, concurrency=1)
    async def quote(shop: int) -> int:
        served.append(shop)
        await asyncio.sleep(0.1)
        return shop

    await all_of(node.call(QUOTE, 0, timeout="30s") for node in (*replicas, other))
    flood = asyncio.gather(*(node.call(QUOTE, 1, timeout="1m") for node in replicas * 10))
    await mesh.advance(0.25)
    served.clear()
    await all_of(other.call(QUOTE, 2) for _ in range(3))
    assert served[:6] == [1, 2, 1, 2, 1, 2]
    await flood


async def test_expensive_requests_delay_only_their_member_which_status_names(mesh: SimulatedMesh) -> None:
    replicas = await replicas_of(mesh, "shop-1")
    other = await mesh.start("shop-2")
    begin_s = mesh.elapsed_s
    flood = asyncio.gather(*(query_with(node, 100_000) for node in replicas * 2))
    await mesh.advance(1)
    await other.admin.query(CLOCK, NOTHING, node="hub", timeout=0.1)
    await flood
    assert mesh.elapsed_s - begin_s > 3
    (warning,) = (await mesh.status()).warnings
    assert "hub: shop-1 has exceeded" in warning and "budgets.request_work" in warning
    await mesh.skip("2m")
    assert not (await mesh.status()).warnings


async def test_placeholders_cost_a_voter_only_their_matches_which_are_charged(mesh: SimulatedMesh) -> None:
    guest, hub = await mesh.start("guest"), mesh.node("hub")
    assert hub is not None
    for number in range(10):
        await guest.bridge.share(mf.route(f"guest/f{number}/s", int, retention="1h")).ready()
        await guest.bridge.share(mf.route(f"guest/f{number}/live", int)).ready()
    await mesh.advance(1)
    aliases = [mf.route(f"guest/{{p{number}}}/s", int).address for number in range(64)]
    progress = msgspec.msgpack.encode(TaskProgress([InputCount(alias) for alias in aliases]))
    for name in ("first", "second"):
        await guest.admin.query(CONSUMER_REGISTER, RegisterTask(name, "main", "handler", 0, progress))
    with patch.object(StoreCatalog, "route", autospec=True, side_effect=StoreCatalog.route) as read:
        page = await guest.admin.query(CONSUMER_LIST, ListTasks())
    assert [[count.route for count in task.stored] for task in page.tasks] == [aliases, aliases]
    assert read.call_count <= 10

    budget = parts_of(hub).me.budgets.shared(REQUEST_WORK)
    live = mf.route("guest/{family}/live", int).address
    with patch.object(budget, "add", wraps=budget.add) as add:
        await guest.admin.query(DURABLE_STATE, RouteStateQuery(aliases[0]))
        add.assert_any_call("guest", 100)
        add.reset_mock()
        await guest.admin.query(CONTACTS, FindContacts([], [f"d {live}"] * 64))
        assert sum(call.args[1] for call in add.call_args_list) > 64 * 20


async def test_replicas_do_not_multiply_the_key_rotations_of_a_member(mesh: SimulatedMesh) -> None:
    replicas, hub = await replicas_of(mesh, "shop-1"), mesh.node("hub")
    assert hub is not None
    control = parts_of(hub).voter.control
    assert control is not None
    # Every route is due, as if the heartbeats had forged counters.
    control.policy_store.plan = RotationPlan(frames_max=0)
    for number, replica in enumerate(replicas):
        await replica.bridge.share(mf.route(f"shop-1/f{number}/s", int)).ready()
    await mesh.advance(30)
    assert sum("shop-1" in rotation.path for rotation in control.policy_store.record.epochs.rotations) == 1


async def test_the_rules_raise_a_budget_for_one_role_at_every_node(mesh: SimulatedMesh) -> None:
    shop, guest = await mesh.start("shop-1", "guest")
    with pytest.raises(TooLarge, match="work units"):
        await query_with(shop, 200_000)
    await mesh.apply(
        RULES.format("until = 2030-01-02\nbudgets = { request_work = 2_000_000, open_calls = 5000 }")
    )
    await query_with(shop, 200_000)
    with pytest.raises(TooLarge, match="work units"):
        await query_with(guest, 200_000)
    calls = parts_of(guest).me.budgets.create(OPEN_CALLS)
    assert [calls.limit_of(name) for name in ("shop-1", "shop-1~0123abcd", "guest")] == [5000, 5000, 2048]
    await mesh.skip("1d")
    assert calls.limit_of("shop-1") == 2048


@pytest.mark.parametrize(
    ("budget", "message"),
    [
        ("open_call = 5000", "did you mean open_calls"),
        ("open_calls = 5", "cannot be lower"),
        ('open_calls = "5MB"', "whole number"),
        ('record_bytes = "much"', "not a size"),
    ],
)
def test_an_invalid_budget_is_rejected_with_its_line(budget: str, message: str) -> None:
    with pytest.raises(ConfigError, match=f"rules.toml:4: .*{message}"):
        parse_rules(RULES.format(f"budgets = {{ {budget} }}"))


def test_the_manual_lists_every_budget_that_the_rules_can_raise() -> None:
    page = (Path(__file__).parents[3] / "docs/concepts/security.md").read_text()
    table = page.partition("## Parties and budgets")[2].partition("\n## ")[0]
    assert [name for name in (*ROLE_LIMITS, *LINK_LIMITS) if f"`{name}`" not in table] == []
