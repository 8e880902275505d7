"""The entries of a fleet are passed on together."""

import asyncio

from meshfold.testing import SimulatedMesh
from meshfold_core.ports.transport import Message
from meshfold_mesh.durable.client.collector import (
    COLLECT_S,
    COLLECTED_MAX,
    FLEET_S,
    FLEET_SUBJECTS,
    Collector,
)

ENTRIES = [Message(f"device-{number}", b"frame") for number in range(FLEET_SUBJECTS + 4)]


def collecting() -> tuple[Collector, list[Message]]:
    received: list[Message] = []
    collector = Collector(received.append, lambda: True)
    for entry in ENTRIES:
        collector.add(entry)
    assert received == ENTRIES[: FLEET_SUBJECTS - 1]
    return collector, received


async def test_a_fleet_waits_for_the_next_round_until_it_is_quiet(simulated_mesh: SimulatedMesh) -> None:
    collector, received = collecting()
    await asyncio.sleep(COLLECT_S + 0.001)
    assert received == ENTRIES
    await asyncio.sleep(FLEET_S)
    collector.add(ENTRIES[0])
    assert received == [*ENTRIES, ENTRIES[0]]


async def test_one_producer_and_a_backlog_are_not_delayed() -> None:
    for entries, has_caught_up in ((ENTRIES[:1] * 50, True), (ENTRIES, False)):
        received: list[Message] = []
        collector = Collector(received.append, has_caught_up.__bool__)
        for entry in entries:
            collector.add(entry)
        assert received == entries


async def test_a_status_or_many_entries_end_the_wait() -> None:
    waiting = len(ENTRIES) - FLEET_SUBJECTS + 1
    for more in ([Message("inbox", b"", "$JS.FC.flow")], ENTRIES[:1] * (COLLECTED_MAX - waiting)):
        collector, received = collecting()
        for message in more:
            collector.add(message)
        assert received == ENTRIES + more


async def test_a_closed_consumer_passes_nothing_on(simulated_mesh: SimulatedMesh) -> None:
    collector, received = collecting()
    collector.discard()
    await asyncio.sleep(2 * COLLECT_S)
    assert received == ENTRIES[: FLEET_SUBJECTS - 1]
