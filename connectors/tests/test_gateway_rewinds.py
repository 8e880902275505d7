"""A rewind of a gateway file counts the readings that were late."""

import time
from pathlib import Path

import pytest

from meshfold.connectors import Reading
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

HOUR = 3600 * 10**9
GATEWAY = """
format = "meshfold-network/1"
name = "line"
connections = [{ source = "raw", sink = "window.in" }, { source = "window.out", sink = "sums" }]
routes.raw = { address = "site/line/raw", schema = "float" }
routes.sums = { address = "site/line/sums", schema = "float" }
actors.window = { use = "window", config = { width = "1h", aggregate = "sum" } }
sinks.out = { use = "postgres", of = "sums", config = { url = "postgresql://me@db/plant", table = "sums" } }

[sources.plant]
use = "kafka"
into = "raw"
config = { url = "kafka://plant", topics = ["raw"], fields = { value = "v", time = "t" } }
"""


async def test_a_rewind_counts_the_late_readings_of_a_window(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    (file := tmp_path / "gateway.toml").write_text(GATEWAY)
    await mesh.start(("site", file))
    gateway = mesh.gateway("site")
    start = (time.time_ns() // HOUR - 9) * HOUR
    for readings in ({3: 10.0, 4: 20.0, 5: 30.0}, {1: 1.0, 3: 2.0}):
        for hour, value in readings.items():
            gateway.source("plant").send(Reading(value, "oven", start + hour * HOUR))
        await mesh.advance(10)
    await mesh.command("consumer rewind line --yes")
    await mesh.advance(30)
    last = {(event.time - start) // HOUR: event for event in gateway.sink("out").events}
    assert [last[hour].value for hour in (1, 3, 4)] == [1, 12, 20]
    assert not any("STATE_PARTIAL" in last[hour].taints for hour in (1, 3, 4))
