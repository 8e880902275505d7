"""The voters keep every node's grants equal to the rules, and a node can do nothing else."""

import asyncio
import itertools
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.node_parts import control_of, parts_of
from meshfold.core import Graph, Route, Schema, route
from meshfold.core.errors import GrantDenied, KeyMissing, MeshfoldError
from meshfold.core.writes import WriteBinding
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.rules import (
    EARLIER_MAX,
    RULES_APPLY,
    RULES_EXPORT,
    Revision,
    RulesQuery,
    RulesText,
)
from meshfold_mesh.voter.grants.grant_handlers import GrantHandlers
from meshfold_mesh.voter.state.credential_renewal import CredentialRenewal
from meshfold_security import Identity

RULES = """
[roles.gateway]
publishes = ["{self}/kiln/*"]
store = "2MB"

[roles.controller]
reads = ["*/kiln/reading"]
publishes = ["line-7/>"]
runs = ["alarm", "jobs"]

[roles.panel]
reads = ["line-7/>"]
calls = ["*/kiln/setpoint"]
consumes = ["jobs"]
leads = ["desk"]

[nodes]
gateway = ["gw-*"]
controller = ["ctl-1", "ctl-2"]
panel = ["panel"]
"""
WITHOUT_READING = RULES.replace('reads = ["*/kiln/reading"]', "")
ALARMS = route("line-7", "alarms", "hot", schema=Schema.int(), retention="7d")

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]


def reading(gateway: str, retention: str | None = "7d") -> Route[int]:
    return route(gateway, "kiln", "reading", schema=Schema.int(), retention=retention)


def values_at(node: Node, r: Route[int]) -> list[int]:
    values: list[int] = []
    node.bridge.graph.observe(r, lambda event: values.append(event.value))
    return values


async def grants_by_rules(mesh: SimulatedMesh, name: str) -> list[dict[str, Any]]:
    grants = (await mesh.command("grant ls --json")).json["grants"]
    return [
        row for row in grants if row["subject"] == name and row["source"] == "rules" and not row["revoked"]
    ]


async def test_a_star_reads_routes_that_appear_later_and_gives_no_key_of_their_neighbours(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    controller = await mesh.start("ctl-1")
    values = values_at(controller, reading("gw-1"))
    controller.bridge.read(reading("gw-1", None))
    gateway = await mesh.start("gw-1")
    await gateway.bridge.share(reading("gw-1", None)).ready()
    await mesh.advance(2)
    gateway.bridge.graph.publish(reading("gw-1"), 1)
    await mesh.command("key rotate '>'")
    await mesh.advance(1)
    gateway.bridge.graph.publish(reading("gw-1"), 2)
    await mesh.until(lambda: values == [1, 2])

    recipe = route("gw-1", "kiln", "recipe", schema=Schema.int())
    with pytest.raises(GrantDenied, match=r'add `reads = \["gw-1/kiln/recipe"\]` to a role of ctl-1'):
        await controller.bridge.read(recipe).ready()
    # A controller that lies names the route all the same.
    parts = parts_of(controller)
    parts.trust.wildcard_routes._named[recipe.address] = None
    parts.presence.credentials.refresh_soon()
    await mesh.advance(1)
    for key_class in "mdx":
        with pytest.raises(KeyMissing):
            parts.sealing.keyring.key_for(key_class, recipe.addr, parts.me.clock.now_ms())
    assert not [
        path for _, path, _ in parts.sealing.keyring.held() if path == recipe.addr.tokens[: len(path)]
    ]


async def test_each_verb_is_enough_for_what_it_names(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    setpoint = WriteBinding.logical("gw-1", "kiln", "setpoint", schema=Schema.int())

    def alarm(graph: Graph) -> None:
        graph.pipe(reading("gw-1")).map(lambda value: value + 1).into(ALARMS, name="hot")

    async def controller_app(node: Node, stop: asyncio.Event) -> None:
        node.pipeline("alarm", failover=True)(alarm)
        node.queue("jobs", ALARMS)

    gateway, _, panel = await mesh.start("gw-1", ("ctl-1", controller_app), "panel")
    gateway.bridge.graph.writes.bind(setpoint).device(lambda value: value)
    await gateway.bridge.share(setpoint.request).ready()
    await gateway.bridge.share(reading("gw-1")).ready()
    await mesh.advance(5)
    gateway.bridge.graph.publish(reading("gw-1"), 1)
    async with asyncio.timeout(60), panel.queue("jobs", ALARMS, host=False).consumer() as consumer:
        job = await anext(aiter(consumer))
        assert job.value == 2
        job.ack()
    assert (await panel.request(setpoint.request, 900)).value == 900
    await panel.election("desk").campaign()
    assert (await mesh.status()).problems == []
    usage = (await mesh.command("store usage --json")).json
    assert [row["limit_bytes"] for row in usage["nodes"] if row["node"] == "gw-1"] == [2 * 10**6]


async def test_a_node_without_a_role_has_its_own_routes_and_a_small_share(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    stranger = await mesh.start("stranger")
    own = await stranger.bridge.share(reading("stranger")).ready()
    stranger.bridge.graph.publish(reading("stranger"), 1)
    await own.reached("broker")
    await mesh.advance(2)
    usage = (await mesh.command("store usage --json")).json
    assert [row["limit_bytes"] for row in usage["nodes"]] == [usage["pool_bytes"] // 64]
    with pytest.raises(GrantDenied):
        await stranger.bridge.read(ALARMS).ready()
    with pytest.raises(GrantDenied, match=r'leads = \["desk"\]'):
        await stranger.election("desk").campaign()
    with pytest.raises(GrantDenied, match="admin = true"):
        await stranger.admin.query(RULES_APPLY, RulesText(""))


@pytest.mark.mesh(rules=RULES.replace('store = "2MB"', 'store = "2MB"\nuntil = 2030-01-02'))
async def test_the_store_of_a_role_ends_with_it(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    gateway = await mesh.start("gw-1")
    own = await gateway.bridge.share(reading("gw-1")).ready()
    gateway.bridge.graph.publish(reading("gw-1"), 1)
    await own.reached("broker")
    await mesh.skip("2d")
    usage = (await mesh.command("store usage --json")).json
    assert [row["limit_bytes"] for row in usage["nodes"]] == [usage["pool_bytes"] // 64]


async def test_no_node_joins_under_the_name_of_an_owner_that_others_publish_as(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    with pytest.raises(MeshfoldError, match="would own line-7/>, where the role controller publishes"):
        await mesh.start("line-7")
    await mesh.start("line-8")
    changed = tmp_path / "rules.toml"
    changed.write_text(RULES.replace("line-7", "line-8"))
    assert "the member line-8 owns line-8/> by its name" in (await mesh.command(f"rules plan {changed}")).out
    await mesh.apply(RULES.replace('panel = ["panel"]', 'panel = ["panel", "line-7"]'))
    await mesh.start("line-7")


@pytest.mark.mesh(rules='[roles.line]\npublishes = ["read.raw.line-7.>"]\n[nodes]\nline = ["ctl-1"]')
async def test_the_name_of_an_owner_is_also_kept_free_if_its_routes_are_written_in_full(
    simulated_mesh: SimulatedMesh,
) -> None:
    simulated_mesh.allow_failures()
    with pytest.raises(MeshfoldError, match="would own line-7/>, where the role line publishes"):
        await simulated_mesh.start("line-7")


async def test_a_node_that_has_missed_the_news_of_its_role_is_told_again(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    stranger = await mesh.start("stranger")
    grants = len(parts_of(stranger).me.grants)
    with mesh.pause("stranger"):
        await mesh.advance(4)
        await mesh.apply(RULES.replace('panel = ["panel"]', 'panel = ["stranger"]'))
    await mesh.until(lambda: len(parts_of(stranger).me.grants) > grants, 10)


async def test_news_for_a_node_that_is_fetching_its_keys_makes_it_fetch_them_again(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    record_renewable = GrantHandlers.record_renewable
    renew = CredentialRenewal.renew
    asked: list[str] = []

    def record_and_renew(
        renewal: CredentialRenewal, member: Identity, *arguments: Any, **options: Any
    ) -> Any:
        asked.append(member.name)
        return renew(renewal, member, *arguments, **options)

    async def notify_meanwhile(handlers: GrantHandlers, grants: Any) -> None:
        await record_renewable(handlers, grants)
        if asked[-1:] == ["gw-1"] and not notified:
            notified.append(len(asked))
            member = handlers._members.by_name("gw-1")
            assert member is not None
            await handlers.notify(member.tag)

    notified: list[int] = []
    monkeypatch.setattr(CredentialRenewal, "renew", record_and_renew)
    monkeypatch.setattr(GrantHandlers, "record_renewable", notify_meanwhile)
    await mesh.start("gw-1")
    await mesh.until(lambda: notified and "gw-1" in asked[notified[0] :], 10)


@pytest.mark.mesh(voters=("a", "b", "c"))
async def test_a_right_that_is_taken_away_ends_with_its_keys_and_the_others_are_not_interrupted(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh

    async def counting(node: Node, stop: asyncio.Event) -> None:
        await node.bridge.share(ALARMS).ready()
        for number in itertools.count():
            node.bridge.graph.publish(ALARMS, number)
            await asyncio.sleep(0.05)

    controller, panel, _ = await mesh.start(("ctl-1", counting), "panel", "ctl-2")
    await mesh.stop("ctl-2")
    alarms = values_at(panel, ALARMS)
    await panel.bridge.read(ALARMS).ready()
    controller.bridge.read(reading("gw-1", None))
    await mesh.advance(2)
    parts = parts_of(controller)
    parts.sealing.keyring.key_for("d", reading("gw-1").addr, parts.me.clock.now_ms())

    applied = (await mesh.apply(WITHOUT_READING)).out
    assert "ctl-1, ctl-2\n  - reads */kiln/reading\nnew keys for >\napplied revision 2" in applied
    await mesh.advance(5)
    with pytest.raises(KeyMissing):
        parts.sealing.keyring.key_for("d", reading("gw-1").addr, parts.me.clock.now_ms())
    assert alarms == list(range(alarms[0], alarms[-1] + 1))
    # An entry has five events.
    assert alarms[-1] >= controller.bridge.graph.latest(ALARMS).value - 6  # type: ignore[union-attr]  # it has published
    assert len(list(mesh.folder("ctl-1").glob("*.grant*"))) == 2

    returned = await mesh.restart("ctl-2")
    with pytest.raises(GrantDenied):
        await returned.bridge.read(reading("gw-1", None)).ready()
    assert len(await grants_by_rules(mesh, "ctl-2")) == 1


async def test_a_right_that_has_no_keys_is_taken_away_too(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    panel = await mesh.start("panel")
    lease = await panel.election("desk").campaign()
    applied = await mesh.apply(RULES.replace('leads = ["desk"]', ""))
    assert "new keys" not in applied.out
    await mesh.until(lambda: not lease.valid, within=10)
    with pytest.raises(GrantDenied):
        await panel.election("desk").campaign()


async def test_apply_fails_if_the_mesh_has_changed_since_the_plan(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.start("ctl-1")
    await mesh.command("grant issue ctl-1 'press/>' --action META_READ")
    file = mesh.root_key.with_name("next.toml")
    file.write_text(WITHOUT_READING)
    plan = (await mesh.command(f"rules plan {file} --json")).json
    (change,) = plan["changes"]
    assert change == {
        "members": ["ctl-1"],
        "future": ["ctl-2"],
        "gains": [],
        "loses": ["reads */kiln/reading"],
    }
    assert [grant["subject"] for grant in plan["temporary"]] == ["ctl-1"]

    await mesh.start("ctl-2")
    assert "changed since" in (await mesh.command(f"rules apply {file}", check=False)).err
    assert (await mesh.command("rules export")).out == RULES
    await mesh.command(f"rules plan {file}")
    for _ in range(2):
        assert (await mesh.command(f"rules apply {file} --json")).json["revision"] == 2
    (grant,) = await grants_by_rules(mesh, "ctl-1")
    assert "rules.toml" in (await mesh.command(f"grant revoke {grant['id']}", check=False)).err


async def test_the_last_revisions_are_kept_also_across_a_restart(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    file = tmp_path / "next.toml"
    newest = EARLIER_MAX + 3
    for number in range(2, newest + 1):
        file.write_text(f"{RULES}# {number}\n")
        await mesh.command(f"rules apply {file}")
    mesh.kill("hub")
    await mesh.restart("hub")
    for number in (3, newest - 1, newest):
        assert (await mesh.command(f"rules export --revision {number}")).out == f"{RULES}# {number}\n"
    for number in (2, newest + 1):
        refused = await mesh.command(f"rules export --revision {number}", check=False)
        assert refused.code == 2 and f"revision {newest} is in force" in refused.err
    with pytest.raises(GrantDenied):
        await (await mesh.start("panel")).admin.query(RULES_EXPORT, RulesQuery(3))


async def test_the_next_start_of_the_voter_finishes_an_apply(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.start("ctl-1")
    (before,) = await grants_by_rules(mesh, "ctl-1")
    hub = mesh.node("hub")
    assert hub is not None
    await control_of(hub).rules.write(Revision(2, WITHOUT_READING))
    mesh.kill("hub")
    await mesh.restart("hub")
    await mesh.advance(5)
    (after,) = await grants_by_rules(mesh, "ctl-1")
    assert after["id"] != before["id"]


@pytest.mark.mesh(grace="7d", rules=RULES.replace("[roles.panel]", "[roles.panel]\nuntil = 2030-02-15"))
async def test_a_rule_is_renewed_until_its_end(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.start("panel")
    for days, code in ((44, 0), (2, 1)):
        for name in ("panel", "hub"):
            await mesh.stop(name)
        await mesh.skip(f"{days}d")
        await mesh.start("hub", "panel")
        assert (await mesh.command("grant explain panel line-7/alarms/hot", check=False)).code == code


async def test_retiring_a_node_ends_its_lease_and_names_the_token_that_is_still_open(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    panel = await mesh.start("panel")
    await panel.election("desk").campaign(lease=5)
    token = (await mesh.command("node invite panel --json")).json["id"]
    await mesh.command("node invite other")
    await mesh.advance(6)
    retired = (await mesh.command("node retire panel")).out
    await mesh.advance(8)
    assert retired.count("--withdraw") == 1
    assert f"meshfold node invite --withdraw {token[:16]}" in retired
    assert (await mesh.command("control leader desk --json", check=False)).json["leader"] is None


async def test_an_empty_file_removes_no_role_but_the_export_of_no_rules_does(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    file = tmp_path / "next.toml"
    for command, text in (("plan", ""), ("apply", ""), ("apply", "\n# a comment\n")):
        file.write_text(text)
        refused = await mesh.command(f"rules {command} {file}", check=False)
        assert refused.code == 2 and "is empty" in refused.err
    assert (await mesh.command("rules export")).out == RULES
    await mesh.apply((await mesh.command("rules export --revision 0")).out)
    assert (await mesh.command("rules export")).out == "[roles]\n"


@pytest.mark.mesh(rules="")
async def test_the_export_of_a_mesh_without_rules_is_no_new_revision(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.apply((await mesh.command("rules export")).out)
    assert (await mesh.command("rules export --json")).json["revision"] == 0
