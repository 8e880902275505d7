"""Many sites at one centre, in the simulation: who is admitted, how their routes are read,
and what `status` says.
"""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import meshfold as mf
from meshfold.core import Address, Event, Graph
from meshfold.core.errors import ConfigError, GrantDenied, TransportTimeout, WiringError
from meshfold.testing import CommandFailed, SimulatedMesh
from meshfold_mesh.protocol.link_token import SiteToken
from meshfold_mesh.rules import parse_rules
from meshfold_mesh.sites.state.folder import LinkFolder
from meshfold_mesh.sites.state.journal import open_journal
from meshfold_mesh.telemetry.metrics import render
from meshfold_mesh.voter.grants.rule_grants import RuleGrants
from meshfold_mesh.voter.links import link_handlers
from meshfold_security import Issuer
from meshfold_security.tunnel import Card, LinkKey

pytestmark = pytest.mark.slow

FUEL = mf.route("engine/fuel/used", int, retention="30d")
TOTALS = mf.route("office/fuel/total", int, retention="30d")
LIMIT = mf.route("office/north/limit", float, latest=True)


async def fleet(
    centre: SimulatedMesh, *names: str, routes: tuple[str, ...] = (), options: str = ""
) -> list[SimulatedMesh]:
    edges = [await centre.add_site(name) for name in names]
    await centre.link(*edges, routes=routes, back=["engine/>"], options=options)
    return edges


def handled(node: mf.Node, r: mf.Route[Any]) -> list[Event[Any]]:
    events: list[Event[Any]] = []

    @node.on(r, name="note/{route}")
    def rpc(event: Event[Any]) -> None:
        events.append(event)

    return events


async def states(mesh: SimulatedMesh) -> dict[str, str]:
    links = (await mesh.command("link ls --json")).json["links"]
    return {row["summary"]["site"]: row["summary"]["state"] for row in links}


async def rotations(mesh: SimulatedMesh) -> int:
    rows = (await mesh.command("key ls --json")).json["epochs"]
    return sum(row["epoch"] for row in rows if row["node"] == "read.logical.office.>")


async def is_refused(site: SimulatedMesh, token: Path, name: str, why: str) -> None:
    await site.command(f"link join --token-file {token} --as {name}")
    for _ in range(40):
        await site.advance(3)
        if why in (await site.command("link ls")).out:
            return
    pytest.fail(f"{site.name} was not told: {why}")


def test_a_route_of_another_site_has_an_address_of_its_own() -> None:
    assert Address.parse("engine/fuel/used@oslo") == FUEL.at_site("oslo").addr
    assert (
        FUEL.at_site("*").of("oslo") == FUEL.at_site("oslo") == mf.route("engine/fuel/used", int, site="oslo")
    )
    raw = mf.route("engine/fuel/used", int, layer="raw")
    assert raw.at_site("oslo") != FUEL.at_site("oslo")
    assert [r.at_site("oslo").addr.home_tag for r in (FUEL, raw)] == [FUEL.tag, raw.tag]
    for name in ("", "Oslo", "a.b", "x" * 33):
        with pytest.raises(WiringError, match="not a valid site name"):
            FUEL.at_site(name)
    graph = Graph()
    of_all: list[Event[int]] = []
    of_owners: list[Event[int]] = []
    graph.observe(FUEL.at_site("*"), of_all.append)
    graph.observe(mf.route("{owner}/fuel/used", int), of_owners.append)
    graph.publish(FUEL.at_site("oslo"), 1, key="aft")
    graph.publish(FUEL, 2)
    assert [(event.site, event.full_key) for event in of_all + of_owners] == [
        ("oslo", ("oslo", "aft")),
        (None, ("engine", None)),
    ]


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ('send = ["a/>"]', "did you mean sends"),
        ('sends = ["a/b"]', "is not a route"),
        ('sites = ["Oslo"]', "a site's name"),
        ('relay = "nats://user:secret@host"', "URL of a relay"),
        ('budget = "2GB"', "not a budget"),
        ('interval = "1ms"', "at least"),
        ('retention_bytes = "1kB"', "at least 1MiB"),
        ('copy_retention = "0s"', "not a duration"),
        ('origins = { oslo = "abc" }', "not a fingerprint"),
        ('blind = true\npayloads = ["press/>"]', "blind link"),
    ],
)
def test_an_invalid_link_is_refused_with_its_line(line: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=f"rules.toml:2: .*{complaint}"):
        parse_rules(f"[links.ships]\n{line}")


async def test_handlers_pipelines_failover_history_and_commands_read_one_site_or_all(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    edges = await fleet(centre, "north", "south")
    await centre.apply('[roles.work]\nruns = ["totals"]\n[nodes]\nwork = ["office"]')
    for edge, litres in zip(edges, ((1, 2), (10, 20)), strict=True):
        engine = await edge.start("engine")
        for value in litres:
            await engine.publish(FUEL, value)
    office, panel = await centre.start("office", "panel")
    of_all = handled(panel, FUEL.at_site("*"))
    of_north = handled(panel, FUEL.at_site("north"))
    totals = handled(panel, TOTALS)
    doubled = panel.pipe(FUEL.at_site("south")).map(lambda litres: 2 * litres).stream(since="first")

    @office.pipeline("totals", failover=True)
    def add_up(graph: Graph) -> None:
        graph.pipe(FUEL.at_site("*")).scan(lambda total, litres: total + litres, 0).into(TOTALS)

    await centre.until(lambda: len(totals) == len(of_all) == 4 and len(of_north) == 2)
    assert sorted((event.site, event.value) for event in of_all) == [
        ("north", 1),
        ("north", 2),
        ("south", 10),
        ("south", 20),
    ]
    assert ([event.value for event in of_north], list(doubled.blocking(0))) == ([1, 2], [20, 40])
    assert {event.device: event.value for event in totals} == {"north": 3, "south": 30}
    history = await panel.history(FUEL.at_site("*"))
    assert sorted(event.value for event in history) == [1, 2, 10, 20] and not history.gaps
    assert (await centre.command("route latest engine/fuel/used@south --json")).json["value"] == 20
    cause = await office.diagnostics.why(of_north[0].id)
    assert (cause.known, cause.node, cause.route) == (True, "engine@north", "engine/fuel/used@north")
    assert not (await centre.status()).problems


@pytest.mark.mesh(rules="")
async def test_the_rules_say_who_reads_which_site(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    await centre.apply(
        '[roles.one]\nreads = [">@north"]\n[roles.all]\nreads = ["engine/fuel/>@*"]\n[roles.local]\n'
        'reads = [">"]\n'
        '[nodes]\none = ["one"]\nall = ["all"]\nlocal = ["local"]'
    )
    one, of_all, local = await centre.start("one", "all", "local")
    (north,) = await fleet(centre, "north")
    await (await north.start("engine")).publish(FUEL, 1)
    got = [handled(one, FUEL.at_site("north")), handled(of_all, FUEL.at_site("*"))]
    await centre.until(lambda: all(got))
    for node, site, line in (
        (one, "*", r"used@\*"),
        (one, "south", "used@south"),
        (local, "north", "used@north"),
    ):
        with pytest.raises(GrantDenied, match=f'reads = ."engine/fuel/{line}'):
            node.bridge.read(FUEL.at_site(site))


async def test_each_site_gets_its_own_setpoint_also_after_key_rotations(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    north, south = await fleet(centre, "north", "south", routes=("office/{site}/>",))
    office = await centre.start("office")
    await office.publish(LIMIT, 180.0, until="replicated")
    await centre.advance(2)
    await north.command("key rotate '>'")
    await centre.advance(10)
    limits = handled(await north.start("press"), LIMIT.at_site(centre.name))
    await centre.until(lambda: limits)
    await office.publish(LIMIT, 190.0)
    await centre.until(lambda: [event.value for event in limits] == [180.0, 190.0])
    assert not (await south.command(f"link show {centre.name} --json")).json["routes"]


async def test_a_token_admits_so_many_sites_with_fitting_names_until_they_are_removed(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    centre = simulated_mesh
    (north,) = await fleet(centre, "north")
    south = await centre.add_site("south")
    await south.apply(f'[links.{centre.name}]\nsends = ["engine/>"]')
    await south.start("link-1")
    used = centre.root_key.with_name("north.token")

    with pytest.raises(CommandFailed, match="this mesh issued the token"):
        await centre.command(f"link join --token-file {used}")
    (tmp_path / "cut").write_text(used.read_text()[:-9])
    with pytest.raises(CommandFailed, match="not the token"):
        await south.command(f"link join --token-file {tmp_path / 'cut'}")
    await is_refused(south, used, "south", "used up")
    await is_refused(south, used, "north", "another site has the name")
    await centre.command(f"link invite north --uses 5 --out {tmp_path / 'many'}")
    await is_refused(south, tmp_path / "many", "south", "has no site south")
    await centre.command("link rm north --yes")
    await is_refused(south, tmp_path / "many", "north", "was removed")
    await centre.command("link withdraw north")
    await centre.command(f"link invite north --out {tmp_path / 'new'}")
    await is_refused(south, tmp_path / "many", "north", "has expired")
    assert await states(centre) == {}

    await north.stop("link-1")
    await south.command(f"link join --token-file {tmp_path / 'new'} --as north")
    events = handled(await centre.start("office"), FUEL.at_site("north"))
    await (await south.start("engine")).publish(FUEL, 7)
    await centre.until(lambda: events)


async def test_a_site_that_the_rules_no_longer_name_gets_sends_and_calls_nothing(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    serves = 'serves = ["office/>"]'
    north, south = await fleet(centre, "north", "south", routes=("office/>",), options=serves)
    office = await centre.start("office")
    engine = await south.start("engine")
    door = mf.call("office/door/open", int, int)
    opened: list[int] = []

    @office.serve(door)
    def open_door(number: int) -> int:
        opened.append(number)
        return number

    at_north = handled(await north.start("engine"), TOTALS.at_site(centre.name))
    at_south = handled(engine, TOTALS.at_site(centre.name))
    from_south = handled(office, FUEL.at_site("south"))
    table = f'[links.north]\nrelay = "nats://relay:4222"\nsends = ["office/>"]\n{serves}\n'
    await centre.apply(table + 'sites = ["north"]')
    await centre.advance(30)
    await office.publish(TOTALS, 1)
    await engine.publish(FUEL, 2)
    with contextlib.suppress(TransportTimeout):
        await engine.call(door.at_site(centre.name), 3, timeout="5s")
    await centre.until(lambda: at_north)
    await centre.advance(10)
    assert (len(at_south), len(from_south), len(opened)) == (0, 0, 0)
    assert "the rules have no link for south" in str((await centre.status()).problems)

    await centre.apply(table + 'sites = ["north", "south"]')
    await centre.until(lambda: at_south and from_south, 300)


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("table", "rotated"),
    [
        ('[links.south]\nsends = ["office/north/>"]', ["office/>"]),
        ('[links.south]\nsends = ["office/>"]\nsites = ["west"]', ["office/>"]),
        ('[links.south]\nsends = [">"]', []),
    ],
)
async def test_a_route_that_one_site_loses_gets_new_keys_although_another_keeps_it(
    simulated_mesh: SimulatedMesh, tmp_path: Path, table: str, rotated: list[str]
) -> None:
    centre = simulated_mesh
    for name in ("north", "south"):
        await fleet(centre, name, routes=("office/>",))

    relay = 'relay = "nats://relay:4222"'
    rules = tmp_path / "rules.toml"
    rules.write_text(f'[links.north]\nsends = ["office/>"]\n{relay}\n{table}\n{relay}')
    planned = (await centre.command(f"rules plan {rules} --json")).json["rotates"]
    await centre.apply(rules)
    assert await rotations(centre) == len(rotated)
    assert set(rotated) <= set(planned)
    await centre.apply(rules.read_text() + "\n# A later revision.")
    assert await rotations(centre) == len(rotated)


async def test_a_plan_shows_whom_a_link_would_trust(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    await fleet(simulated_mesh, "north")
    fingerprint = "5d" * 16
    rules = tmp_path / "rules.toml"
    rules.write_text(
        f'[links.north]\nrelay = "nats://other:4222"\nblind = true\norigins.oslo = "{fingerprint}"'
    )
    plan = (await simulated_mesh.command(f"rules plan {rules}")).out
    assert f"knows the site oslo by the fingerprint {fingerprint}" in plan
    assert "meets north at nats://other:4222" in plan
    assert "is blind to what it carries for north" in plan


@pytest.mark.mesh(voters=("a", "b", "c"))
async def test_the_next_leader_rotates_the_keys_of_a_route_that_a_site_has_lost(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    centre = simulated_mesh
    for name in ("north", "south"):
        await fleet(centre, name, routes=("office/>",))
    leader = (await centre.status()).groups[0].leader
    assert leader is not None
    stalled: list[RuleGrants] = []

    async def stall(grants: RuleGrants) -> None:
        stalled.append(grants)
        await asyncio.Event().wait()

    # The leader dies after it has written the revision. The operator does not ask again.
    with monkeypatch.context() as patch:
        patch.setattr(RuleGrants, "_revoke", stall)
        rules = '[links.south]\nrelay = "nats://relay:4222"\nsends = ["office/north/>"]'
        applying = asyncio.create_task(centre.apply(rules))
        await centre.until(lambda: stalled)
        applying.cancel()
        assert await rotations(centre) == 0
        centre.kill(leader)
    await centre.advance(15)
    assert await rotations(centre) == 1

    await centre.restart(leader)
    await centre.advance(5)
    successor = (await centre.status()).groups[0].leader
    assert successor is not None
    centre.kill(successor)
    await centre.advance(15)
    assert await rotations(centre) == 1


async def invited_thief(centre: SimulatedMesh, token: Path, rules: str = "") -> SimulatedMesh:
    """Return a site that has not joined yet, and write a token for many."""
    await fleet(centre, "north")
    await centre.apply(f'[links.north]\nsites = ["*"]\nrelay = "nats://relay:4222"\n{rules}')
    await centre.command(f"link invite north --uses 5 --out {token}")
    thief = await centre.add_site("thief")
    await thief.apply(f"[links.{centre.name}]")
    await thief.start("link-1")
    return thief


async def test_a_token_gives_no_fingerprint_or_pinned_name_of_another_mesh_and_ends_with_a_removed_site(
    simulated_mesh: SimulatedMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    centre = simulated_mesh
    leaked = tmp_path / "leaked"
    thief = await invited_thief(centre, leaked, f'origins = {{ oslo = "{"5d" * 16}" }}')
    token = SiteToken.parse(leaked.read_text().strip())
    forged = replace(token, card=token.card._replace(tunnel_pub=LinkKey(bytes(32)).tunnel_pub))
    (tmp_path / "forged").write_text(forged.encode())
    with pytest.raises(CommandFailed, match="has not signed"):
        await thief.command(f"link join --token-file {tmp_path / 'forged'}")

    own_card = link_handlers.card_of

    def borrowed_card(issuer: Issuer, link: str) -> Card:
        return own_card(issuer, link)._replace(
            cluster=token.card.cluster,
            identity_root=token.card.identity_root,
            grant_root=token.card.grant_root,
        )

    with monkeypatch.context() as patch:
        patch.setattr(link_handlers, "card_of", borrowed_card)
        await is_refused(thief, leaked, "south", "has not signed")
    await is_refused(thief, leaked, "oslo", "another site has the name")

    await thief.command(f"link join --token-file {leaked} --as south")
    await centre.until((centre._home / "links" / "south").exists, 120)
    await centre.command("link rm south --yes")
    # The name of its table gives it new keys.
    await thief.apply(f'[links.anew]\nsites = ["{centre.name}"]')
    await is_refused(thief, leaked, "west", "has expired")
    assert list(await states(centre)) == ["north"]


async def test_a_standby_takes_over_and_status_says_when_no_link_works(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    (north,) = await fleet(centre, "north", options='offline_max = "1m"')
    standby = await centre.start("link-2")
    engine = await north.start("engine")
    events = handled(await centre.start("office"), FUEL.at_site("*"))
    await engine.publish(FUEL, 1, until="replicated")
    centre.kill("link-1")
    await engine.publish(FUEL, 2)
    await centre.until(lambda: len(events) == 2, 120)
    assert [event.value for event in events] == [1, 2]
    assert (
        'meshfold_link_state{node="link-2",site="north",state="current"} 1.0'
        in render([await standby.diagnostics.report()]).decode()
    )
    await centre.start("link-1")

    await north.stop("link-1")
    await centre.advance(50)
    assert not (await centre.status()).problems
    assert f"no node runs the links to {centre.name}" in str((await north.status()).problems)
    await centre.advance(60)
    assert "the link to north has received nothing" in str((await centre.status()).problems)


async def test_a_site_at_its_quota_is_told_and_holds_up_nobody_else(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    pictures = mf.route("engine/camera/picture", bytes, retention="30d")
    north, south = await fleet(centre, "north", "south", options='store = "1MB"')
    engine = await north.start("engine")
    for _ in range(3):
        await engine.publish(pictures, centre.random.randbytes(400_000))
    await (await south.start("engine")).publish(pictures, b"small")
    events = handled(await centre.start("office"), pictures.at_site("*"))
    await centre.until(lambda: len(events) == 3)
    await centre.advance(5)
    assert await states(centre) == {"north": "blocked", "south": "current"}
    assert "the store is full for @north" in str((await north.status()).problems)
    await centre.apply(
        '[links.north]\nsites = ["north", "south"]\nrelay = "nats://relay:4222"\nstore = "2MB"'
    )
    await centre.until(lambda: len(events) == 4)


async def test_a_site_at_its_quota_does_not_fill_the_journal(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.sites.link.JOURNAL_QUOTA_BYTES_MIN", 0)
    centre = simulated_mesh
    pictures = mf.route("engine/camera/picture", bytes, retention="30d")
    (north,) = await fleet(centre, "north", options='store = "1MB"')
    engine = await north.start("engine")
    for _ in range(10):
        await engine.publish(pictures, centre.random.randbytes(400_000))
    await centre.advance(20)
    with open_journal(LinkFolder(centre.folder("link-1"), "north").journal) as journal:
        channel = journal.incoming[pictures.address]
    assert 10**6 < channel.head.size_bytes - channel.floor.size_bytes + channel.early.size_bytes < 2.5 * 10**6
    assert any("@north" in line and "journal" in line for line in (await centre.status()).warnings)
