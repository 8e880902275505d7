"""A copy has the declaration of its route, and `link verify` reports what the store still has of it."""

import os
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.storing import values
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.store import (
    DURABLE_STATE,
    SIZE_BYTES_MAX,
    Retention,
    RouteStateQuery,
)

pytestmark = pytest.mark.slow

LOG = mf.route("edge/bridge/log", int, retention="365d")
HOUR_S = 3600
YEAR_S = 365 * 24 * HOUR_S


async def ship_of(centre: SimulatedMesh, options: str = "") -> tuple[SimulatedMesh, mf.Node, mf.Node]:
    """Return the site `ship`, its node `edge`, and the centre's node `office`."""
    ship = await centre.add_site("ship")
    await centre.link(ship, back=["edge/>"], options=options)
    return ship, await ship.start("edge"), await centre.start("office")


async def declaration(office: mf.Node, r: mf.Route[Any]) -> tuple[str, Retention]:
    query = RouteStateQuery(r.at_site("ship").address)
    state = (await office.admin.query(DURABLE_STATE, query)).state
    assert state is not None
    return state.delivery, state.retention


async def verdict(site: SimulatedMesh, route: mf.Route[Any]) -> tuple[Any, ...]:
    """Return the exit code, the result, and the readable, expired and lost events."""
    result = await site.command("link verify --json", check=False)
    (link,) = result.json["links"]
    (row,) = (row for row in link["routes"] if row["route"] == route.text and not row["metadata"])
    if any(other["result"] == "lagging" for other in link["routes"]):
        return ("lagging",)
    return result.code, row["result"], row["readable"], row["expired"], row["lost"]


async def verdicts(*sites: SimulatedMesh, route: mf.Route[Any] = LOG) -> set[tuple[Any, ...]]:
    """Return what the sites report at a time when no progress report is in transit."""
    for _ in range(10):
        if ("lagging",) not in (reported := {await verdict(site, route) for site in sites}):
            return reported
        await sites[0].advance(2)
    pytest.fail(f"the link of {route.text} keeps lagging")


async def test_a_copy_has_the_kind_and_the_limits_of_its_route(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    _, edge, office = await ship_of(centre, 'retention = "10m"\nretention_bytes = "1MiB"')
    cases: list[tuple[dict[str, Any], str, Retention]] = [
        ({"retention": "365d"}, "at_least_once", Retention(YEAR_S, SIZE_BYTES_MAX)),
        ({"retention": "forever", "retention_bytes": 2**40}, "at_least_once", Retention(None, 2**40)),
        ({"retention": "1h", "retention_events": 9}, "at_least_once", Retention(HOUR_S, SIZE_BYTES_MAX, 9)),
        ({"latest": True}, "latest", Retention()),
        ({"latest": True, "retention": "1h"}, "history_and_latest", Retention(HOUR_S, SIZE_BYTES_MAX)),
    ]
    routes = [mf.route(f"edge/tank/level-{n}", float, **options) for n, (options, _, _) in enumerate(cases)]
    for r in routes:
        await edge.publish(r, 4.5, key="fore")
    await centre.advance(15)
    for r, (_, delivery, retention) in zip(routes, cases, strict=True):
        copy = r.at_site("ship")
        assert await declaration(office, r) == (delivery, retention)
        assert (copy.retention, copy.retention_events) == (r.retention, r.retention_events)
        assert (await office.latest(copy))["fore"].value == 4.5


async def test_events_expire_as_their_route_declares_and_verify_counts_them(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    ship, edge, office = await ship_of(centre, 'retention = "10m"\nmetadata_first = ["edge/>"]')
    brief = mf.route("edge/bridge/brief", int, retention="1h")
    for r in (LOG, brief):
        await edge.publish(r, 1, until="replicated")
    await centre.skip("3h")
    await edge.publish(brief, 2, until="replicated")
    await centre.advance(15)
    assert values(await office.history(LOG.at_site("ship"))) == [1]
    assert values(await office.history(brief.at_site("ship"))) == [2]
    assert await verdicts(centre, ship) == {(0, "equal", 1, 0, 0)}
    assert await verdicts(centre, ship, route=brief) == {(0, "equal", 1, 1, 0)}
    await centre.stop("link-1")
    await centre.advance(45)
    for site in (centre, ship):
        result = await site.command("link verify", check=False)
        assert result.code == 1 and "store not checked" in result.out and "readable" not in result.out


async def test_the_limit_of_events_counts_events_and_not_batches(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    ship, edge, office = await ship_of(centre)
    r = LOG.with_options(retention_events=20)
    edge.bridge.share(r)
    await centre.advance(5)
    for first in range(0, 50, 10):
        for number in range(first, first + 10):
            edge.bridge.graph.publish(r, number)
        await centre.advance(3)
    await centre.advance(10)
    assert values(await office.history(r.at_site("ship"))) == list(range(30, 50))
    assert await verdicts(centre, ship) == {(0, "equal", 20, 30, 0)}


async def test_the_size_limit_applies_and_the_receiving_site_is_warned(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    ship, edge, office = await ship_of(centre)
    pictures = mf.route("edge/gate/picture", bytes, retention="7d", retention_bytes=2**20)
    for _ in range(14):
        await edge.publish(pictures, os.urandom(100_000), until="replicated")
    await centre.advance(15)
    stored = len(await office.history(pictures.at_site("ship")))
    assert 0 < stored < 14
    assert await verdicts(centre, ship, route=pictures) == {(0, "equal", stored, 14 - stored, 0)}
    assert "edge/gate/picture@ship holds only the last" in (await centre.command("status", check=False)).out


async def test_only_the_receiving_site_shortens_the_retention_of_a_copy(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    ship, edge, office = await ship_of(centre)
    r = LOG.with_options(retention="1h")
    await edge.publish(r, 1, until="replicated")
    await ship.command(f"route retention {r.text} --for 365d")
    await centre.advance(10)
    assert await declaration(office, r) == ("at_least_once", Retention(YEAR_S, SIZE_BYTES_MAX))

    await ship.command(f"route retention {r.text} --for 1s --bytes 1MiB --events 1 --yes")
    await centre.advance(65)
    assert values(await edge.history(r)) == []
    assert await declaration(office, r) == ("at_least_once", Retention(YEAR_S, SIZE_BYTES_MAX))
    assert await verdicts(centre, ship) == {(0, "equal", 1, 0, 0)}

    table = '[links.ship]\nsites = ["ship"]\n' + centre._links["[links.ship]"].splitlines()[1]
    await centre.apply(f'{table}\ncopy_retention = "forever"')
    await centre.advance(10)
    assert await declaration(office, r) == ("at_least_once", Retention(None, SIZE_BYTES_MAX))
    await centre.apply(f'{table}\ncopy_retention = "1m"')
    await centre.advance(35)
    assert await verdicts(centre, ship) == {(0, "equal", 0, 1, 0)}

    await centre.command(f"route retention {r.text}@ship --for 1h")
    await centre.restart("link-1")
    await centre.advance(10)
    assert await declaration(office, r) == ("at_least_once", Retention(HOUR_S, SIZE_BYTES_MAX))


async def test_a_forwarded_copy_has_the_retention_of_its_route_and_not_that_of_the_site_between(
    simulated_mesh: SimulatedMesh,
) -> None:
    between = simulated_mesh
    _, edge, _ = await ship_of(between, 'copy_retention = "1h"')
    links = (await between.command("link ls --json")).json["links"]
    far = await between.add_site("far")
    await between.link(far, routes=[">@ship"])
    await far.apply(f'[links.local]\norigins = {{ ship = "{links[0]["fingerprint"]}" }}')
    office = await far.start("office")
    await edge.publish(LOG, 1)
    await between.advance(30)
    assert values(await office.history(LOG.at_site("ship"))) == [1]
    assert await declaration(office, LOG) == ("at_least_once", Retention(YEAR_S, SIZE_BYTES_MAX))


@pytest.mark.usefixtures("fast_rate")
async def test_the_history_of_a_latest_route_expires_and_its_values_stay(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    _, edge, office = await ship_of(centre)
    r = LOG.with_options(retention="1m", latest=True)
    copy = r.at_site("ship")
    await edge.publish(r, 1, key="fore", until="replicated")
    await edge.publish(r, 2, key="aft", until="replicated")
    await centre.advance(100)
    await edge.publish(r, 3, key="aft", until="replicated")
    await centre.advance(5)
    assert values(await office.history(copy)) == values(await edge.history(r)) == [3]
    assert {key: event.value for key, event in (await office.latest(copy)).items()} == {"fore": 1, "aft": 3}


async def test_a_changed_kind_waits_until_the_receiving_site_has_purged_its_copy(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    ship, edge, office = await ship_of(centre)
    await edge.publish(LOG, 1, key="old", until="replicated")
    await ship.stop("edge")
    await ship.command(f"route purge {LOG.text} --yes")
    edge = await ship.restart("edge")
    changed = LOG.with_options(retention=None, latest=True)
    edge.bridge.share(changed)
    await centre.advance(10)
    await edge.publish(changed, 2, key="new", until="replicated")
    await centre.advance(15)
    for site in (centre, ship):
        assert "route purge edge/bridge/log@ship" in (await site.command("link ls")).out
    assert values(await office.history(LOG.at_site("ship"))) == [1]

    await centre.command(f"route purge {LOG.text}@ship --yes")
    await centre.advance(10)
    assert await declaration(office, changed) == ("latest", Retention())
    assert list(await office.latest(changed.at_site("ship"))) == ["new"]


async def test_purged_events_are_not_readable_and_do_not_return(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    ship, edge, office = await ship_of(centre)
    await edge.publish(LOG, 1, until="replicated")
    await centre.advance(3)
    await centre.command(f"route purge {LOG.text}@ship --yes")
    await edge.publish(LOG, 2, until="replicated")
    await centre.advance(10)
    assert values(await office.history(LOG.at_site("ship"))) == [2]
    assert await verdicts(centre, ship) == {(1, "lost", 1, 0, 1)}


async def test_events_that_the_journal_cannot_refill_are_lost(
    simulated_mesh: SimulatedMesh,
) -> None:
    centre = simulated_mesh
    ship, edge, office = await ship_of(centre, 'retention = "20s"')
    await edge.publish(LOG, 1, until="replicated")
    await centre.advance(25)
    await edge.publish(LOG, 2, until="replicated")
    centre.wipe_broker()
    await centre.advance(15)
    assert values(await office.history(LOG.at_site("ship"))) == [2]
    assert await verdicts(centre, ship) == {(1, "lost", 1, 0, 1)}


async def test_a_refill_does_not_bring_back_expired_events(simulated_mesh: SimulatedMesh) -> None:
    centre = simulated_mesh
    ship, edge, office = await ship_of(centre)
    r = LOG.with_options(retention="1h")
    await edge.publish(r, 1, until="replicated")
    await centre.skip("2h")
    await edge.publish(r, 2, until="replicated")
    await centre.advance(10)
    centre.wipe_broker()
    await centre.advance(15)
    assert values(await office.history(r.at_site("ship"))) == [2]
    assert await verdicts(centre, ship) == {(0, "equal", 1, 1, 0)}
