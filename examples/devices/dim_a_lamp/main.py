"""Dim a lamp from another node, and show its state while it is offline and after a restart of each node.

Needs: nothing.
"""

import asyncio
import subprocess
import tempfile
from pathlib import Path

from lamp import brightness, running_lamp

import meshfold as mf
from meshfold.mesh import LocalMesh

RULES = Path(__file__).with_name("rules.toml")


async def show(panel: mf.Node, when: str, coherence: str) -> None:
    """Print the state of the lamp as soon as it has this coherence."""
    async for event in panel.stream(brightness.state, since="last"):
        if coherence in (state := event.value).coherence:
            print(f"{when}: desired {state.desired}, reported {state.reported},", *state.coherence)
            return


async def main() -> None:
    async with mf.Node.open("panel", context="home") as panel, running_lamp() as shadow:
        try:
            await panel.request(brightness.request, -5.0, timeout=30)
        except ValueError as error:
            print("failed:", error)
        response = await panel.request(brightness.request, 80.0, timeout=30)
        print(response.owner, "reports", response.value, "percent")
        shadow.report(20.0)  # Somebody turns the knob: a report without a request.

    async with mf.Node.open("panel", context="home") as panel:
        await show(panel, "offline", "COHERENCE_ECHO_UNMATCHED")
        async with running_lamp():
            await show(panel, "restarted", "COHERENCE_STALE_REPORTED")
            await panel.request(brightness.request, 40.0, timeout=30)
            await show(panel, "dimmed", "COHERENCE_STABLE")
        states = [event.value for event in await panel.history(brightness.state)]
        print("commands:", *{state.write: state.desired for state in states if state.write}.values())


folder = tempfile.TemporaryDirectory()
with folder, LocalMesh(Path(folder.name), name="home") as mesh, mesh.node("hub"):
    subprocess.run(
        ["meshfold", "rules", "apply", RULES, "--context", "home"], check=True, stdout=subprocess.PIPE
    )
    asyncio.run(main())
