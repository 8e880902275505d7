"""A cluster places a consumer on any replica of the stream, even on one that lacks the newest messages."""

import copy
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.store_faults import disk_of
from mesh.tests.support.storing import values
from meshfold.testing import SimulatedMesh
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_testing.broker.consumer import Consumer, ConsumerConfig
from meshfold_testing.broker.store import Stream

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("replicated", [0, 2])
@pytest.mark.parametrize("is_latest", [False, True])
async def test_a_query_returns_the_events_that_its_replica_lacks(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, replicated: int, is_latest: bool
) -> None:
    options: dict[str, Any] = {"latest": True} if is_latest else {"retention": "7d"}
    route = mf.route("meter/power/energy", int, **options)
    meter, office = await simulated_mesh.start("meter", "office")
    for number in range(4):
        await meter.publish(route, number, key=str(number), until="broker")
        await simulated_mesh.advance(1)
    (replica,) = copy.deepcopy(disk_of(simulated_mesh).streams).values()
    entries = [record for record in replica.records.values() if b"Mf-Label" in record.headers]
    replica.truncate(entries[replicated].time_ns)
    lagging = [replica] * 2

    def place(config: ConsumerConfig, stream: Stream, *others: Any) -> Consumer:
        return Consumer(config, lagging.pop() if lagging and config.filters else stream, *others)

    monkeypatch.setattr("meshfold_testing.broker.open_stream.Consumer", place)
    monkeypatch.setattr(StoreStream, "is_clustered", True, raising=False)
    events = (await office.latest(route)).values() if is_latest else await office.history(route)
    assert sorted(values(list(events))) == [0, 1, 2, 3]
    assert not lagging
