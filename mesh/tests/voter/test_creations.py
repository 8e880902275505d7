"""What a member has created outlasts its retirement, so the voters list it, end it or warn about it."""

import asyncio
import shlex
from typing import Any, Final

import pytest

from mesh.tests.support.node_parts import control_of, parts_of, services_of
from meshfold.core.errors import GrantRevoked, MeshfoldError
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.creations import creation_lines, list_creations
from meshfold_mesh.protocol.members import MEMBER_RETIRE, RetireMember
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.voter.members import creations
from meshfold_mesh.voter.state.authorship import AUTHORSHIP

RULES: Final = """
roles.admin.admin = true
roles.reader.reads = [">"]
links.ship = { sites = ["ship"], relay = "nats://relay:4222" }
nodes.reader = ["api"]
nodes.admin = ["laptop", "desk"]
"""


def with_admins(*names: str) -> RulesText:
    return RulesText(RULES.replace('"desk"', ", ".join(f'"{name}"' for name in ("desk", *names))))


def hub_of(mesh: SimulatedMesh) -> Node:
    hub = mesh.node("hub")
    assert hub is not None
    return hub


def at(mesh: SimulatedMesh, name: str) -> str:
    return f"--context {mesh.folder(name) / 'context.json'}"


async def warnings_of(mesh: SimulatedMesh) -> list[str]:
    await mesh.advance("10s")
    return [warning for warning in (await mesh.status()).warnings if "what it has created" in warning]


async def retire(mesh: SimulatedMesh, arguments: str) -> Any:
    return (await mesh.command(f"node retire {arguments} --json")).json


def described(listed: list[dict[str, Any]]) -> set[str]:
    return {creation["description"] for creation in listed}


async def works(mesh: SimulatedMesh, api: Node, secret: str) -> bool:
    await mesh.advance("10s")
    try:
        return (await api.tokens.authenticate(secret)).allows("reads", "hr/pay/salary")
    except MeshfoldError:
        return False


@pytest.mark.slow
async def test_the_listed_commands_end_all_that_a_stolen_laptop_has_created(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    laptop, desk, api = await mesh.start("laptop", "desk", "api")
    honest = await desk.tokens.create("billing", "reader")
    stolen = await laptop.tokens.create("grafana-2", "reader", ttl="3650d")
    await laptop.admin.query(RULES_APPLY, with_admins("meter-*"))
    await mesh.command(f"link invite ship --out {mesh.root_key.with_name('token')} {at(mesh, 'laptop')}")
    await (await mesh.start("meter-1")).tokens.create("backup", "reader")
    mesh.kill("laptop")

    said = (await mesh.command("node retire laptop")).out
    assert await works(mesh, api, stolen) and "the bearer token grafana-2, created by laptop at 2030" in said
    (warning,) = await warnings_of(mesh)
    assert "laptop is retired" in warning and "grafana-2" in warning
    assert "node accept" in (await mesh.command("node rm laptop", check=False)).err
    remaining = (await retire(mesh, "laptop"))["remaining"]
    assert described(remaining) == {
        "the bearer token grafana-2",
        "the administrator's role admin of meter-*",
        "revision 2 of the rules",
        "a token of the link ship",
        "the bearer token backup",
    }

    own_rules = mesh.root_key.with_name("own.toml")
    own_rules.write_text(RULES)
    for creation in remaining:
        assert await warnings_of(mesh)
        command = creation["undo"].removeprefix("meshfold ")
        await mesh.command(command.replace("rules.toml", shlex.quote(str(own_rules))))
    assert not await warnings_of(mesh)
    assert not await works(mesh, api, stolen) and await works(mesh, api, honest)
    await mesh.command("node rm laptop")


@pytest.mark.slow
async def test_an_accomplice_hides_nothing_by_accepting_or_by_being_removed(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    laptop, first, second, _ = await mesh.start("laptop", "first", "second", "desk")
    await laptop.admin.query(RULES_APPLY, with_admins("first", "operator"))
    await first.admin.query(RULES_APPLY, with_admins("first", "second"))
    await first.tokens.create("hidden", "reader")
    await second.admin.query(RULES_APPLY, with_admins("second"))
    await mesh.stop("first")
    for command in ("retire", "accept", "rm"):
        await mesh.command(f"node {command} first {at(mesh, 'laptop')}")
    await services_of(hub_of(mesh)).creations.prune()
    assert not await warnings_of(mesh)

    mesh.kill("laptop")
    assert described((await retire(mesh, "laptop"))["remaining"]) == {
        "the bearer token hidden",
        "the administrator's role admin of second",
        "revision 4 of the rules",
    }
    refused = await mesh.command(f"node accept laptop {at(mesh, 'second')}", check=False)
    assert "owes its own access to laptop" in refused.err and await warnings_of(mesh)
    assert "is not retired" in (await mesh.command("node accept desk", check=False)).err

    assert "accepted the bearer token hidden" in (await mesh.command("node accept laptop")).out
    assert not await warnings_of(mesh) and not (await retire(mesh, "laptop"))["remaining"]


@pytest.mark.slow
async def test_stolen_ends_every_kind_of_token_and_grant(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    # With two voters, the operator sends its join tokens itself.
    await mesh.start("hub-2")
    await mesh.command(f"voter add hub-2 --key-file {mesh.root_key}")
    desk, api, guest = await mesh.start("desk", "api", "guest")
    honest = await desk.tokens.create("billing", "reader")
    secret = (await mesh.command("token create grafana --role reader --json")).json["token"]
    await mesh.command("node invite spare")
    await mesh.command(f"link invite ship --out {mesh.root_key.with_name('token')}")
    await mesh.command("grant issue guest hr/pay/salary --action reads")
    await mesh.command("grant issue guest '>' --action KEY_ADMIN")
    await mesh.advance("5s")
    await guest.tokens.create("by-guest", "reader")
    assert await works(mesh, api, secret)

    other = at(mesh, "hub-2")
    retired = await retire(mesh, f"operator --stolen {other}")
    ended = sorted(creation["kind"] for creation in retired["ended"]["first"])
    assert ended == ["bearer_token", "grant", "grant", "join_token", "link_token"]
    assert "the bearer token by-guest" in described(retired["remaining"])
    assert not {"grant", "join_token", "link_token"} & {own["kind"] for own in retired["remaining"]}
    assert not await works(mesh, api, secret) and await works(mesh, api, honest)
    grants = (await mesh.command(f"grant ls --json {other}")).json["grants"]
    assert [grant["revoked"] for grant in grants if grant["source"] == "temporary"].count(True) >= 2
    assert "spare" not in (await mesh.command(f"node invite --list {other}")).out
    assert (await mesh.command(f"link withdraw ship --json {other}")).json["tokens"] == 0


async def test_a_member_creates_nothing_once_its_retirement_has_begun(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    laptop = await mesh.start("laptop")
    await services_of(hub_of(mesh)).creations.begin_retirement(parts_of(laptop).me.identity)
    with pytest.raises(GrantRevoked, match="is being retired"):
        await laptop.tokens.create("late", "reader")


async def test_only_an_operator_retires_a_member_without_a_warning(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    laptop, desk = await mesh.start("laptop", "desk")
    await laptop.tokens.create("hidden", "reader")
    await mesh.stop("laptop")
    await desk.admin.query(MEMBER_RETIRE, RetireMember("laptop", "replaced"))
    assert await warnings_of(mesh)


async def test_a_listing_by_time_has_members_tokens_and_links_on_several_pages(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(creations, "PAGE_RECORDS_MAX", 2)
    mesh = simulated_mesh
    await mesh.apply('roles.admin.admin = true\nnodes.admin = ["desk"]\n')
    desk = await mesh.start("desk")
    await desk.tokens.create("old", "admin")
    await mesh.advance("1m")
    since_ms = desk.admin.now_ms()
    await desk.tokens.create("new", "admin")
    await mesh.start("guest")
    ship = await mesh.add_site("ship")
    await mesh.link(ship)

    listed = await list_creations(desk.admin.query, since_ms=since_ms)
    assert [(creation.description, creation.author) for creation in listed if creation.kind != "rules"] == [
        ("the bearer token new", "desk"),
        ("the member guest", "hub"),
        # It has enrolled itself from the voter's folder.
        ("the member link-1", ""),
        ("the link to ship", "operator"),
    ]
    assert creation_lines(listed)[-1] == "    meshfold link rm ship --yes"
    at_ship = control_of(hub_of(ship)).authorship.records.items()
    assert [record.author and record.author.name for key, record in at_ship if key.kind == "link"] == [
        "operator"
    ]


async def test_what_has_no_record_is_found_by_the_name_of_its_author(simulated_mesh: SimulatedMesh) -> None:
    """Version 0.4 has written no records."""
    mesh = simulated_mesh
    await mesh.apply(RULES)
    laptop, desk = await mesh.start("laptop", "desk")
    before_ms = desk.admin.now_ms()
    await laptop.tokens.create("old", "reader")
    await laptop.admin.query(RULES_APPLY, with_admins("other"))
    log = control_of(hub_of(mesh)).log
    await asyncio.gather(*map(log.delete, log.state.snapshot(AUTHORSHIP)))
    await desk.tokens.create("first-recorded", "reader")
    await mesh.advance("1m")

    unknown = await list_creations(desk.admin.query, since_ms=before_ms)
    assert "  the bearer token old, created at an unknown time" in creation_lines(unknown)
    assert not await list_creations(desk.admin.query, since_ms=desk.admin.now_ms())
    retired = await retire(mesh, "laptop --stolen")
    assert described(retired["ended"]["first"]) == {"the bearer token old"}
    assert described(retired["remaining"]) == {"revision 2 of the rules"}

    await mesh.apply(RULES)
    await services_of(hub_of(mesh)).creations.prune()
    assert sorted(key.kind for key in control_of(hub_of(mesh)).authorship.records) == [
        "bearer_token",
        "rules",
    ]
