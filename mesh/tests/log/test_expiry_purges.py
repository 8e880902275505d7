"""Expiry purges exact subjects, each range once, and does not delay the ledger."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_core.errors import TransportTimeout
from meshfold_mesh.log.client.jetstream import JetStream
from meshfold_testing.programs import BrokerProgram

DOORS = mf.route("edge/door/openings", int, retention="20s")


class Purges:
    """The filters of the purge requests. While `is_failing`, the requests are lost."""

    def __init__(self) -> None:
        self.filters: list[str] = []
        self.is_failing = False


@pytest.fixture
def purges(monkeypatch: pytest.MonkeyPatch) -> Purges:
    purges = Purges()
    request: Callable[..., Awaitable[Any]] = JetStream.request

    async def observed(self: JetStream, subject: str, body: bytes, *more: Any, **options: Any) -> Any:
        if ".PURGE." in subject:
            purges.filters.append(json.loads(body)["filter"])
            if purges.is_failing:
                raise TransportTimeout("no response")
        return await request(self, subject, body, *more, **options)

    monkeypatch.setattr(JetStream, "request", observed)
    return purges


def stored_messages(mesh: SimulatedMesh) -> int:
    broker = mesh._program("broker")
    assert isinstance(broker, BrokerProgram)
    return sum(len(stream.records) for stream in broker.store.streams.values())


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
    await mesh.advance(6)
    purges.filters.clear()
    mesh.kill("hub")
    await mesh.restart("hub")
    await mesh.advance(15)
    assert not purges.filters


async def test_a_failing_purge_delays_no_attestation_and_the_next_leader_completes_it(
    simulated_mesh: SimulatedMesh, purges: Purges
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    purges.is_failing = True
    await edge.publish(DOORS, 1, time=1, until="broker")
    await mesh.until(lambda: purges.filters)
    publisher = edge.share(mf.route("edge/door/faults", int, retention="20s"))
    await edge.publish(publisher.route, 2, time=2, until="broker")
    await mesh.until(lambda: not publisher.counters["unconfirmed"], within=15)
    assert "expired events are not removed" in str((await mesh.status()).problems)
    await mesh.stop(edge)
    await mesh.advance(40)
    mesh.kill("hub")
    purges.is_failing = False
    await mesh.restart("hub")
    await mesh.until(lambda: not stored_messages(mesh))
