"""Months and years that pass in a simulated mesh while everything is switched off."""

import meshfold as mf
from meshfold.testing import SimulatedMesh

LEVEL = mf.Route.parse("edge/tank/level", schema=mf.Schema.int())


async def switch_off_for(mesh: SimulatedMesh, days: float, *voters: str) -> None:
    """Stop the voters and the broker, let days pass, and start them again. No other node may run."""
    for name in (*voters, "broker"):
        await mesh.stop(name)
    await mesh.advance(days * 86_400)
    await mesh.restart("broker")
    for name in voters:
        mesh.launch(name)
    await mesh.until(lambda: all(map(mesh.node, voters)))


async def check_flow(mesh: SimulatedMesh, producer: mf.Node, reader: mf.Node) -> None:
    """Return when a live event of `edge` has arrived."""
    values: list[int] = []
    reader.bridge.graph.observe(LEVEL, lambda event: values.append(event.value))
    await producer.bridge.share(LEVEL).ready()
    await reader.bridge.read(LEVEL).ready()
    value = mesh.random.getrandbits(32)
    producer.bridge.graph.publish(LEVEL, value)
    await mesh.until(lambda: value in values, 10)
