"""Rules for simulated tests that are not about rights."""

from __future__ import annotations

from meshfold.testing import SimulatedMesh


async def let_all_own(mesh: SimulatedMesh, *owners: str, work: bool = False) -> None:
    """Let every node publish and serve the routes of these owners, and with `work` run all work."""
    routes = [f"{owner}/>" for owner in owners]
    role = f"publishes = {routes}\nserves = {routes}\nruns = {['*'] if work else []}"
    await mesh.apply(f"[roles.all]\n{role}\n[nodes]\nall = ['*']\n")
