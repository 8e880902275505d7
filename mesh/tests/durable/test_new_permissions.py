"""In a closed mesh, a new permission reads no earlier event, except current `latest` values."""

import contextlib
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import control_of, parts_of
from meshfold.core.errors import GrantDenied
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.keys import EARLIER_KEY, FetchEarlierKey
from meshfold_security.epochs import ZERO

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules="")]

COUNTS = mf.route("edge/line/counts", int, retention="30d")


def readers(target: str, more: str = "") -> str:
    return f'[roles.office]\nreads = ["{target}"]\n{more}\n[nodes]\noffice = ["office-*"]\n'


async def readable(node: mf.Node, route: mf.Route[Any]) -> list[Any]:
    with contextlib.suppress(GrantDenied):
        return (await node.history(route)).values
    return []


@pytest.mark.parametrize("target", ["edge/line/counts", "*/line/*"])
async def test_a_revision_rotates_once_for_its_members_and_for_those_that_join_later(
    simulated_mesh: SimulatedMesh, target: str
) -> None:
    mesh = simulated_mesh
    edge, *offices = await mesh.start("edge", "office-1", "office-2")
    await edge.publish(COUNTS, 1, until="broker")
    assert "new keys for" in (await mesh.apply(readers(target))).out
    await edge.publish(COUNTS, 2, until="broker")
    offices.append(await mesh.start("office-3"))
    assert [await readable(office, COUNTS) for office in offices] == [[2]] * 3
    await mesh.apply(readers(target, 'calls = ["edge/line/mode"]'))
    await mesh.apply(readers(target, "reads_since = 2020-01-01"))
    assert await readable(offices[0], COUNTS) == [1, 2]
    assert len(control_of(mesh.node("hub")).policy_store.record.epochs.rotations) == 1
    assert max(parts_of(edge).trust.policy.record.epochs.timeline(COUNTS.addr.tokens)[-1][1]) == 1


async def test_a_temporary_grant_reads_no_earlier_event(simulated_mesh: SimulatedMesh) -> None:
    edge, office = await simulated_mesh.start("edge", "office")
    await edge.publish(COUNTS, 1, until="broker")
    await simulated_mesh.command(f"grant issue office {COUNTS.text} --action reads")
    await edge.publish(COUNTS, 2, until="broker")
    assert await readable(office, COUNTS) == [2]


@pytest.mark.usefixtures("fast_rate")
@pytest.mark.parametrize("retention", ["30d", None])
@pytest.mark.parametrize("site", ["", "ship"])
async def test_of_a_latest_route_it_reads_only_the_current_values(
    simulated_mesh: SimulatedMesh, site: str, retention: str | None
) -> None:
    mesh = home = simulated_mesh
    level = copy = mf.route("edge/tank/level", int, latest=True, retention=retention)
    target = level.text
    if site:
        home = await mesh.add_site(site)
        await mesh.link(home, back=["edge/>"])
        copy = level.at_site(site)
        target += f"@{site}"
    edge = await home.start("edge")
    for value, key in enumerate(("fore", "aft", "fore")):
        await edge.publish(level, value, key=key, until="broker")
    await mesh.advance(10)
    await home.stop(edge)
    await mesh.apply(readers(target))
    office = await mesh.start("office-1")
    for _ in range(2):
        assert not retention or await readable(office, copy) == []
        assert {key: event.value for key, event in (await office.latest(copy)).items()} == {
            "fore": 2,
            "aft": 1,
        }

    # The next snapshot has all values, so the earlier key is no longer given at all.
    edge = await home.start("edge")
    for value in (3, 4, 5):
        await edge.publish(level, value, key="fore", until="broker")
        await mesh.advance(20)
    later = await mesh.start("office-2")
    query = FetchEarlierKey(copy.address, ZERO, payloads=True)
    assert (await later.admin.query(EARLIER_KEY, query)).result == "before_permission"
    assert {key: event.value for key, event in (await later.latest(copy)).items()} == {"fore": 5, "aft": 1}
    if retention:
        assert await readable(later, copy) == [3, 4, 5]
        await mesh.apply(readers(target, "reads_since = 2020-01-01"))
        assert await readable(office, copy) == [0, 1, 2, 3, 4, 5]
