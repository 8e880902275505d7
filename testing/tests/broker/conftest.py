"""The contract of a broker: each test with these fixtures runs against a real nats-server and against the
simulated one.
"""

import logging
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from mesh.tests.support.brokers import WAIT_S, AnyBroker, NatsBroker, SimulatedBroker
from mesh.tests.support.wire_client import WireClient, WireClients
from mesh.tests.support.wire_stream import WireStream, code
from meshfold_testing.broker import BrokerLimits


@pytest.fixture
def limits() -> BrokerLimits:
    """The usual limits, with time for a busy machine. A test can give others as a parameter of this name."""
    return replace(BrokerLimits(), login_s=WAIT_S)


@pytest.fixture(params=["real", "simulated"])
async def broker(
    request: pytest.FixtureRequest, tmp_path: Path, limits: BrokerLimits, caplog: pytest.LogCaptureFixture
) -> AsyncIterator[AnyBroker]:
    """A running broker with JetStream."""
    if request.param == "real":
        real = NatsBroker(tmp_path / "server", limits, jetstream=True)
        yield real
        real.stop()
        return
    simulated = SimulatedBroker(limits)
    await simulated.start()
    yield simulated
    await simulated.stop()
    errors = [record for record in caplog.get_records("call") if record.levelno >= logging.ERROR]
    assert [record for record in errors if record.name in ("asyncio", "meshfold.testing.broker")] == []


@pytest.fixture
async def clients(broker: AnyBroker) -> AsyncIterator[WireClients]:
    """Connects clients to the broker."""
    async with WireClients.of(broker) as made:
        yield made


@pytest.fixture
async def client(clients: WireClients) -> WireClient:
    """A client that may do everything."""
    return await clients.connect()


@pytest.fixture
async def stream(client: WireClient) -> WireStream:
    """An empty stream, and the client that has created it."""
    made = WireStream(client)
    assert code(await made.create()) is None
    return made
