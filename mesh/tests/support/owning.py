"""Rules for simulated tests that are not about permissions."""

from meshfold.testing import SimulatedMesh


async def let_all_own(mesh: SimulatedMesh, *owners: str) -> None:
    """Let every node publish, declare and serve the routes of these owners."""
    routes = [f"{owner}/>" for owner in owners]
    role = f"publishes = {routes}\ndeclares = {routes}\nserves = {routes}"
    await mesh.apply(f"[roles.all]\n{role}\n[nodes]\nall = ['*']\n")
