"""What the pipelines of `Node.pipe` do when their node restarts, or is cut off."""

from __future__ import annotations

import asyncio
import contextlib

import meshfold as mf
import pytest
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh

FEES = mf.route("{lot}/gate/fees", int, keep="7d")
BILLS = mf.route("office/out/bills", int, keep="7d")
SILENT = mf.route("office/out/silent", int, keep="7d")


@pytest.mark.parametrize("observes_first", [True, False])
async def test_an_observer_gets_all_stored_events_beside_a_pipeline_that_resumes(
    simulated_mesh: SimulatedMesh, observes_first: bool
) -> None:
    seen: list[int] = []

    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        seen.clear()
        if observes_first:
            node.pipe(FEES).observe(seen.append)
        node.pipe(FEES).scan(mf.sum_()).into(BILLS)
        if not observes_first:
            node.pipe(FEES).observe(seen.append)

    mesh = simulated_mesh
    north, _ = await mesh.start("north", office_app)
    await north.publish(FEES.of("north"), 100)
    await mesh.advance(3)
    office = await mesh.restart("office")
    await north.publish(FEES.of("north"), 20)
    with office.pipe(FEES.of("north")).stream() as later:
        await mesh.advance(3)
        assert list(later.blocking(0)) == seen == [100, 20]
    assert [event.value for event in await north.history(BILLS)] == [100, 120]
    with pytest.raises(WiringError, match="miss the earlier events"):
        office.pipe(FEES).sample(trigger=mf.route("north/gate/asks", int)).observe(seen.append)
    await mesh.advance(3)
    assert not (await mesh.status()).problems


@pytest.mark.parametrize(
    "outage",
    ["restart", "cut", *(pytest.param(name, marks=pytest.mark.soak) for name in ("cut of all", "takeover"))],
)
async def test_only_keys_that_are_silent_are_reported_after_an_outage(
    simulated_mesh: SimulatedMesh, outage: str
) -> None:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        if outage == "takeover":
            node.pipeline("silence", failover=True)(
                lambda graph: graph.pipe(FEES).silent_for("15s").into(SILENT)
            )
        else:
            node.pipe(FEES).silent_for("15s").into(SILENT)

    async def send(rounds: int) -> None:
        for _ in range(rounds):
            await north.publish(FEES.of("north"), 1)
            await mesh.advance(5)

    async def reported() -> list[tuple[str | None, int]]:
        return [(event.key, event.value) for event in await north.history(SILENT)]

    mesh = simulated_mesh
    await mesh.apply('[roles.office]\nruns = ["silence"]\n[nodes]\noffice = ["office"]')
    north, south, _ = await mesh.start("north", "south", office_app)
    await south.publish(FEES.of("south"), 2)
    await send(1)
    if outage.startswith("cut"):
        with contextlib.ExitStack() as cuts:
            for name in ["office"] if outage == "cut" else ["north", "office"]:
                cuts.enter_context(mesh.cut(name))
            await send(4)
    else:
        mesh.kill("office")
        await send(4)
        await mesh.restart("office")
    await send(4)
    assert await reported() == [("south", 2)]
    await mesh.advance(15)
    assert await reported() == [("south", 2), ("north", 1)]


async def test_status_warns_of_events_that_a_window_drops_as_late(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    north, south, office = await mesh.start("north", "south", "office")
    office.pipe(FEES).window(width="1s", aggregate=mf.sum_()).into(BILLS)
    event = await north.publish(FEES.of("north"), 1)
    await mesh.advance(3)
    assert not (await mesh.status()).warnings
    await south.publish(FEES.of("south"), 2, time=event.time - 60 * 10**9)
    await mesh.advance(3)
    assert "dropped as late since the start: 1" in str((await mesh.status()).warnings)
