"""A warning about lost events survives a restart, and clears when no more are lost."""

from __future__ import annotations

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers import recent_losses

pytestmark = pytest.mark.slow

KEPT, LATE = (mf.route(f"plant/line/{name}", int, retention="7d") for name in ("kept", "late"))


async def test_a_warning_about_late_events_clears(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    def declare(node: mf.Node) -> None:
        node.pipe(NUMBERS).window(width="1s", aggregate=len).into(RESULTS, name="drops")
        node.pipe(NUMBERS).window(width="1s", aggregate=len, late=LATE).into(KEPT, name="keeps")

    monkeypatch.setattr(recent_losses, "WARNING_S", 15)
    plant = await Plant.start(simulated_mesh)
    await plant.workers(declare)
    for second in (50, 10):
        await plant.source.publish(NUMBERS, 1, time=second * 10**9)
    await plant.mesh.advance(3)
    await plant.deploy(declare)
    (warning,) = (await plant.mesh.status()).warnings
    assert "drops/main: events dropped as late" in warning
    await plant.mesh.advance(20)
    assert not (await plant.mesh.status()).warnings
