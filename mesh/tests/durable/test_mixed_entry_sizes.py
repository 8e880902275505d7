"""A reader catches up with few pull requests, also if an entry is much larger than those before it."""

from random import Random

import pytest

from meshfold.core import route
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.client import puller
from meshfold_mesh.protocol.store import PullEntries

pytestmark = pytest.mark.slow

BLOBS = route("camera/line/blobs", bytes, retention="1d")


async def test_a_large_entry_among_small_ones_takes_few_requests(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    camera, office = await mesh.start("camera", "office")
    values = [Random(0).randbytes(size) for size in [*[2000] * 10, 400_000, *[2000] * 100]]
    for value in values:
        await camera.publish(BLOBS, value, until="broker")
    requests: list[PullEntries] = []

    def record(stream: str, inbox: str, batch: int, entries: int, size_bytes: int) -> PullEntries:
        requests.append(PullEntries(stream, inbox, batch, entries, size_bytes))
        return requests[-1]

    monkeypatch.setattr(puller, "PullEntries", record)
    with mesh.delay(office, "10ms"):
        events = office.stream(BLOBS, since="first")
        assert [(await anext(events)).value for _ in values] == values
    assert 0 < len(requests) < 40
