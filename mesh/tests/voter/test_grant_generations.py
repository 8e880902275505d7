"""A renewed grant replaces the old one everywhere, and a temporary one lasts as long as it was issued for."""

from typing import Any

import pytest

from meshfold.testing import SimulatedMesh, simulate

pytestmark = pytest.mark.slow


async def grants_of(mesh: SimulatedMesh, name: str) -> list[dict[str, Any]]:
    listing = await mesh.command("grant ls --json")
    return [grant for grant in listing.json["grants"] if grant["subject"] == name]


async def pass_days(mesh: SimulatedMesh, days: int, *nodes: str) -> None:
    """Let days pass while everything is off, which is cheap. Then everything starts."""
    for name in (*nodes, "hub", "broker"):
        await mesh.stop(name)
    await mesh.skip(f"{days}d")
    await mesh.restart("broker")
    await mesh.start("hub", *nodes)
    await mesh.advance(20)


def test_a_renewal_replaces_the_grant_at_the_node_and_later_in_the_log() -> None:
    async def scenario(mesh: SimulatedMesh) -> None:
        await mesh.start("edge", "away")
        await mesh.stop("away")
        (first,) = await grants_of(mesh, "edge")
        await pass_days(mesh, 21, "edge")
        edge = mesh.node("edge")
        assert edge is not None
        report = await edge.diagnostics.report()
        assert report.grants == 1
        assert report.grants_expire_ms is not None and report.grants_expire_ms > first["not_after_ms"]
        assert len(list(mesh.folder("edge").glob("*.grant"))) == 1

        await pass_days(mesh, 10, "edge")
        await pass_days(mesh, 2, "edge")
        await mesh.skip("1h")
        (second,) = await grants_of(mesh, "edge")
        assert second["id"] != first["id"]
        assert len(await grants_of(mesh, "away")) == 1, "the newest one stays for a node that may come back"
        away = await mesh.restart("away")
        assert (await away.diagnostics.report()).grants == 1

    simulate(scenario, grace="7d")


def test_a_temporary_grant_outlasts_the_first_term_of_its_issuer_and_ends_at_its_time() -> None:
    async def may_write(mesh: SimulatedMesh) -> bool:
        question = "grant explain panel kiln/zone/setpoint --action WRITE_REQUEST"
        return (await mesh.command(question, check=False)).code == 0

    async def scenario(mesh: SimulatedMesh) -> None:
        await mesh.start("panel")
        issued = await mesh.command("grant issue panel 'kiln/>' --action WRITE_REQUEST --for 100d --json")
        await pass_days(mesh, 99, "panel")
        assert await may_write(mesh)
        ends = {
            grant["ends_ms"] for grant in await grants_of(mesh, "panel") if grant["source"] == "temporary"
        }
        assert ends == {issued.json["not_after_ms"]}
        await pass_days(mesh, 2, "panel")
        assert not await may_write(mesh)

    simulate(scenario, grace="7d")
