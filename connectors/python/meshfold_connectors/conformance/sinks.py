"""The conformance tests for sinks.

They check that a sink loses no event when its peer is down or slow, when its node is killed, or when the peer
rejects a record.
"""

import asyncio
from pathlib import Path
from typing import Any

from meshfold_connectors.conformance.harness import RESULTS, SLOW_S, WAIT_S, Harness, run_scenario, until
from meshfold_connectors.conformance.peers import SinkPeer

__all__ = ("SinkConformance",)


class _Scenario:
    """Publishes rising numbers from 1, and compares them with what the peer has."""

    def __init__(self, harness: Harness, peer: SinkPeer) -> None:
        self.harness = harness
        self.peer = peer
        self.sink = peer.connector()()
        self._published = 0

    async def publish(self, count: int) -> None:
        numbers = range(self._published + 1, self._published + count + 1)
        self._published += count
        for reply in [
            self.harness.hub.publish(RESULTS, float(number), key=f"k{number}") for number in numbers
        ]:
            await reply

    async def check(self) -> None:
        expected = list(range(1, self._published + 1))

        async def has_all() -> bool:
            return set(await self.peer.received()) >= set(expected)

        await until(has_all)
        values = await self.peer.received()
        assert sorted(values if self.peer.is_exactly_once else set(values)) == expected, sorted(values)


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
