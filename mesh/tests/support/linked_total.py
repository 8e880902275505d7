"""A total at a centre whose causes are a window and its readings at an edge."""

import meshfold as mf
from meshfold.testing import SimulatedMesh

CELSIUS = mf.route("edge/oven/celsius", float, retention="7d")
MEANS = mf.route("edge/oven/mean", float, retention="7d")
TOTALS = mf.route("office/oven/total", float, retention="7d")
#: The spans of `why --export --values` for the total, each after its causes.
SPAN_NAMES = [
    "edge/oven/celsius@ship = 200.0",
    "edge/oven/celsius@ship = 900.0",
    "edge/oven/mean@ship = 550.0",
    "office/oven/total = 550.0",
]


async def total_and_reading(centre: SimulatedMesh) -> tuple[str, str]:
    """Return the id of the total, and the id that the reading 900.0 has at the edge."""
    ship = await centre.add_site("ship")
    await centre.link(ship, back=["edge/>"])
    edge = await ship.start("edge")
    office = await centre.start("office")
    edge.pipe(CELSIUS).sliding_count_window(2, full_only=True, aggregate=mf.mean()).into(MEANS, name="mean")
    office.pipe(MEANS.at_site("*")).scan(lambda total, mean: total + mean, 0.0).into(TOTALS, name="total")
    await edge.publish(CELSIUS, 200.0)
    reading = await edge.publish(CELSIUS, 900.0)
    await centre.advance(30)
    (total,) = await office.history(TOTALS)
    return total.id, reading.id
