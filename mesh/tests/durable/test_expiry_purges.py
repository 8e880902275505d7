"""Expiry and scrubbing make the broker read each message once, and do not delay the ledger."""

import json
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_core.errors import TransportTimeout
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.store import DURABLE_STORE
from meshfold_mesh.voter.store.monitor import scrubber
from meshfold_mesh.voter.store.retention.route_usages import RouteUsages
from meshfold_testing.broker.store import Stream
from meshfold_testing.programs import BrokerProgram

pytestmark = pytest.mark.slow

DOORS = mf.route("edge/door/openings", int, retention="20s")


class Purges:
    """The filters of the purge requests. While `is_failing`, the requests are lost."""

    def __init__(self) -> None:
        self.filters: list[str] = []
        self.is_failing = False
        #: the filters of each consumer that reads only headers
        self.header_reads: list[list[str]] = []


@pytest.fixture
def purges(monkeypatch: pytest.MonkeyPatch) -> Purges:
    purges = Purges()
    request: Callable[..., Awaitable[Any]] = JetStream.request

    async def observed(self: JetStream, subject: str, body: bytes, *more: Any, **options: Any) -> Any:
        if ".CONSUMER.CREATE." in subject and (config := json.loads(body)["config"])["headers_only"]:
            purges.header_reads.append(config.get("filter_subjects", []))
        if ".PURGE." in subject:
            purges.filters.append(json.loads(body)["filter"])
            if purges.is_failing:
                raise TransportTimeout("no response")
        return await request(self, subject, body, *more, **options)

    monkeypatch.setattr(JetStream, "request", observed)
    return purges


def stream_of(mesh: SimulatedMesh) -> Stream:
    broker = mesh._program("broker")
    assert isinstance(broker, BrokerProgram)
    return max(broker.store.streams.values(), key=lambda stream: stream.last_seq)


def stored_messages(mesh: SimulatedMesh) -> int:
    return len(stream_of(mesh).records)


async def test_all_subjects_expire_without_a_wildcard_and_a_new_leader_repeats_nothing(
    simulated_mesh: SimulatedMesh, purges: Purges
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    for number in range(3):
        await edge.publish(DOORS, number, until="broker")
        await mesh.advance(6)
    await mesh.stop(edge)
    await mesh.until(lambda: not stored_messages(mesh), within=90)
    assert purges.filters
    assert not [subject for subject in purges.filters if "*" in subject]
    await mesh.advance(35)  # The purges are recorded with the next save.
    purges.filters.clear()
    mesh.kill("hub")
    await mesh.restart("hub")
    await mesh.advance(15)
    assert not purges.filters


@pytest.mark.usefixtures("fast_rate")
async def test_a_failing_purge_delays_no_confirmation_and_the_next_leader_completes_it(
    simulated_mesh: SimulatedMesh, purges: Purges
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    purges.is_failing = True
    await edge.publish(DOORS, 1, time=1, until="broker")
    await mesh.until(lambda: purges.filters)
    publisher = edge.bridge.share(mf.route("edge/door/faults", int, retention="20s"))
    await edge.publish(publisher.route, 2, time=2, until="broker")
    await mesh.until(lambda: not publisher.counters["unconfirmed"], within=15)
    assert "expired events are not removed" in str((await mesh.status()).problems)
    await mesh.stop(edge)
    await mesh.advance(40)
    mesh.kill("hub")
    purges.is_failing = False
    await mesh.restart("hub")
    await mesh.until(lambda: not stored_messages(mesh))


@pytest.mark.soak_variants
@pytest.mark.parametrize("has_table", [False, True])
async def test_a_fleet_expires_without_a_filter_up_to_the_oldest_retained_message(
    simulated_mesh: SimulatedMesh, purges: Purges, monkeypatch: pytest.MonkeyPatch, has_table: bool
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    meters = [mf.route(f"edge/meter-{number}/watts", int, retention="96s") for number in range(5)]
    table = mf.route("edge/office/tariff", int, retention="7d")
    # The voter expires the routes of a node near its quota ahead of the regular round.
    monkeypatch.setattr(RouteUsages, "charged_to", lambda self, _: {meters[1].address} & self._routes.keys())
    for second in range(40):
        if has_table and second == 10:
            await edge.publish(table, 7, until="broker")
        # The meters begin at different times, have different rates, and stop at different times.
        for number, meter in enumerate(meters):
            if number <= second < 40 - 5 * number and not second % (number + 1):
                await edge.publish(meter, second, until="broker")
        await mesh.advance(1)
    await mesh.stop(edge)
    stream = stream_of(mesh)
    records = list(stream.records.values())
    while any(b".meter-" in record.subject for record in stream.records.values()):
        await mesh.advance(2)
        now_ns = time.time_ns()
        for record in records:
            age_s = (now_ns - record.time_ns) / 1e9
            if b".tariff." in record.subject or age_s < 96:
                assert record.seq in stream.records
            elif age_s > 96 + 45:
                assert record.seq not in stream.records
    assert any(purges.filters) == has_table
    assert not [subject for subject in purges.filters if "*" in subject]


@pytest.mark.soak_variants
@pytest.mark.parametrize("routes", [3, scrubber.FILTERS_MAX + 1])
async def test_a_scrub_reads_all_routes_in_one_pass(
    simulated_mesh: SimulatedMesh, purges: Purges, monkeypatch: pytest.MonkeyPatch, routes: int
) -> None:
    mesh = simulated_mesh
    monkeypatch.setattr(scrubber, "EVERY_S", 30.0)
    edge = await mesh.start("edge")
    for number in range(routes):
        await edge.publish(mf.route(f"edge/meter-{number}/watts", int, retention="7d"), 1, until="broker")
    await mesh.stop("hub")
    hub = await mesh.restart("hub")
    await mesh.advance(10)
    purges.header_reads.clear()
    await mesh.advance(40)
    assert list(map(len, purges.header_reads)) == [routes if routes <= scrubber.FILTERS_MAX else 0]
    assert (await hub.admin.query(DURABLE_STORE, NOTHING)).losses == 0
