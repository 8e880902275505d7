"""The conformance tests for sinks.

They check that a sink loses no event when its peer is down or slow, when its node is killed, or when the peer
rejects a record. They also check its identity, a reconnect, an idle close and the peer's limits.
"""

import asyncio
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

from meshfold_connectors.conformance.harness import (
    RESULTS,
    SLOW_S,
    WAIT_S,
    Harness,
    close_connections,
    required,
    run_scenario,
    until,
)
from meshfold_connectors.conformance.peers import SinkPeer
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.live import Bridge
from meshfold_mesh.node import Node

__all__ = ("SinkConformance",)


class _Scenario:
    """Publishes rising numbers from 1, and compares them with what the peer has."""

    def __init__(self, harness: Harness, peer: SinkPeer) -> None:
        self.harness = harness
        self.peer = peer
        self.sink = peer.connector()()
        self.published = 0

    def patient_gateway(self) -> AbstractAsyncContextManager[tuple[Node, Bridge | Consumer]]:
        """Run the sink without a timeout that a busy machine could reach."""
        return self.harness.gateway(self.sink, WAIT_S)

    async def publish(self, count: int) -> None:
        numbers = range(self.published + 1, self.published + count + 1)
        self.published += count
        for reply in [
            self.harness.hub.publish(RESULTS, float(number), key=f"k{number}") for number in numbers
        ]:
            await reply

    async def check(self, *, first: int = 1, is_once: bool = False) -> None:
        """:param first: earlier numbers are ignored"""
        expected = list(range(first, self.published + 1))

        async def has_all() -> bool:
            return set(await self.peer.received()) >= set(expected)

        await until(has_all)
        values = [value for value in await self.peer.received() if not 0 < value < first]
        assert sorted(values if is_once or self.peer.is_exactly_once else set(values)) == expected, sorted(
            values
        )


class SinkConformance:
    """The conformance tests for a sink.

    Every published number must arrive at the peer. If the peer sets `is_exactly_once`, it must arrive only
    once.
    """

    def test_a_peer_that_is_down_at_the_start_and_is_killed_later(
        self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any
    ) -> None:
        """Each outage is reported as a problem that clears on its own, and no event is lost."""

        async def test(scenario: _Scenario) -> None:
            async with scenario.harness.gateway(scenario.sink) as (node, _):
                for _ in range(2):
                    await scenario.publish(120)
                    await scenario.harness.until_problem(node, "the sink tested has failed")
                    await peer.start()
                    await scenario.check()
                    await scenario.harness.until_problem(node, "has failed", is_there=False)
                    await scenario.publish(120)
                    peer.kill()

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_the_node_is_killed(self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any) -> None:
        """The node is killed right after a write, and more events are published while it is down."""

        async def test(scenario: _Scenario) -> None:
            await peer.start()
            async with scenario.harness.killable_gateway(peer.connector()):
                await scenario.publish(300)
                await until(peer.received)
            await scenario.publish(20)
            async with scenario.harness.gateway(scenario.sink):
                await scenario.check()

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_a_bad_record_and_a_slow_peer(self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any) -> None:
        """The record becomes a dead letter, and the others of its batch are written.

        A write that times out is retried.
        """

        async def test(scenario: _Scenario) -> None:
            await peer.start()
            rejected = await peer.rejected_event()
            await scenario.publish(20)
            if rejected is not None:
                await scenario.harness.hub.publish(RESULTS, rejected[0], key=rejected[1])
            await scenario.publish(20)
            async with scenario.harness.gateway(scenario.sink) as (node, run):
                await run.ready(WAIT_S)
                await scenario.check()
                peer.pause()
                await scenario.publish(120)
                await asyncio.sleep(SLOW_S)
                peer.resume()
                await scenario.check()
                await scenario.harness.until_problem(
                    node, "has dead letters: 1", is_there=rejected is not None
                )

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_two_meshes_with_the_same_settings_each_write_everything(
        self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any
    ) -> None:
        """Neither takes over the session or the offset of the other."""

        async def test(first: _Scenario) -> None:
            await peer.start()
            async with first.harness.other_mesh() as harness, first.patient_gateway() as (_, run):
                second = _Scenario(harness, peer)
                async with second.patient_gateway() as (_, other):
                    await run.ready(WAIT_S)
                    await other.ready(WAIT_S)
                    for scenario in (first, second, first, second):
                        await scenario.publish(20)
                        await scenario.check(is_once=True)
                        first.published = second.published = scenario.published
                    assert [own.counters.get("connections") for own in (run, other)] == [1, 1]

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_what_it_writes_to_is_recreated(self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any) -> None:
        """The later events arrive in the new one."""
        recreate = required(peer, "recreate")

        async def test(scenario: _Scenario) -> None:
            await peer.start()
            async with scenario.patient_gateway():
                await scenario.publish(20)
                await scenario.check()
                await recreate()
                await scenario.publish(30)
                await scenario.check(first=21)

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_a_reconnect_without_new_data_changes_no_sum(
        self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any
    ) -> None:
        """After a clean stop, nothing is written again."""

        async def test(scenario: _Scenario) -> None:
            await peer.start()
            for _ in range(2):
                async with scenario.patient_gateway() as (_, run):
                    await scenario.publish(20)
                    await until(lambda: run.counters.get("written") == 20)
                    await scenario.check(is_once=True)

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_one_key_is_denied(self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any) -> None:
        """Its event becomes a dead letter. The later events arrive, and none twice."""
        deny = required(peer, "deny")

        async def test(scenario: _Scenario) -> None:
            deny("denied")
            await peer.start()
            await scenario.publish(20)
            await scenario.harness.hub.publish(RESULTS, 0.0, key="denied")
            await scenario.publish(60)
            async with scenario.patient_gateway() as (node, _):
                await scenario.harness.until_problem(node, "has dead letters: 1")
                await scenario.check(is_once=True)

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_an_idle_connection_is_closed(self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any) -> None:
        """That is no outage."""
        port = required(peer, "port")

        async def test(scenario: _Scenario) -> None:
            await peer.start()
            async with scenario.patient_gateway() as (_, run):
                for _ in range(2):
                    await scenario.publish(20)
                    await until(lambda: run.counters.get("written") == scenario.published)
                    close_connections(port)
                await scenario.check(is_once=True)
                assert not run.counters.get("failures")

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_the_peer_has_its_smallest_limits(self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any) -> None:
        """The sink adapts to them, and writes each event once."""
        use_smallest_limits = required(peer, "use_smallest_limits")

        async def test(scenario: _Scenario) -> None:
            use_smallest_limits()
            await peer.start()
            await scenario.publish(120)
            async with scenario.patient_gateway():
                await scenario.check(is_once=True)

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)
