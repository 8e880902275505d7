"""`SinkConformance`: what every sink must survive."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from meshfold_connectors.conformance.bench import RESULTS, SLOW_S, WAIT_S, Bench, run_trial, until
from meshfold_connectors.conformance.peers import SinkPeer

__all__ = ("SinkConformance",)


class _Trial:
    """Publishes rising numbers from 1, and compares them with what the peer has."""

    def __init__(self, bench: Bench, peer: SinkPeer) -> None:
        self.bench = bench
        self.peer = peer
        self.sink = peer.connector()()
        self._published = 0

    async def publish(self, count: int) -> None:
        numbers = range(self._published + 1, self._published + count + 1)
        self._published += count
        for reply in [self.bench.hub.publish(RESULTS, float(number), key=f"k{number}") for number in numbers]:
            await reply

    async def check(self) -> None:
        expected = list(range(1, self._published + 1))

        async def has_all() -> bool:
            return set(await self.peer.received()) >= set(expected)

        await until(has_all)
        values = await self.peer.received()
        assert sorted(values if self.peer.is_exactly_once else set(values)) == expected, sorted(values)


class SinkConformance:
    """The tests of a sink. Each number must arrive, and only once if the peer says so."""

    def test_a_peer_that_is_down_at_the_start_and_is_killed_later(
        self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any
    ) -> None:
        """Each outage is a problem, which ends by itself and loses nothing."""

        async def test(trial: _Trial) -> None:
            async with trial.bench.gateway(trial.sink) as (node, _):
                for _ in range(2):
                    await trial.publish(120)
                    await trial.bench.until_problem(node, "the sink tested has failed")
                    await peer.start()
                    await trial.check()
                    await trial.bench.until_problem(node, "has failed", is_there=False)
                    await trial.publish(120)
                    peer.kill()

        run_trial(_Trial, test, peer, tmp_path, monkeypatch)

    def test_the_node_is_killed(self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any) -> None:
        """It is killed right after a write, and more is published before it is back."""

        async def test(trial: _Trial) -> None:
            await peer.start()
            async with trial.bench.doomed_gateway(peer.connector()):
                await trial.publish(300)
                await until(peer.received)
            await trial.publish(20)
            async with trial.bench.gateway(trial.sink):
                await trial.check()

        run_trial(_Trial, test, peer, tmp_path, monkeypatch)

    def test_a_bad_record_and_a_slow_peer(self, peer: SinkPeer, tmp_path: Path, monkeypatch: Any) -> None:
        """The record becomes a dead letter, and the others of its batch are written.

        A write that times out is repeated.
        """

        async def test(trial: _Trial) -> None:
            await peer.start()
            unfit = await peer.unfit_event()
            await trial.publish(20)
            if unfit is not None:
                await trial.bench.hub.publish(RESULTS, unfit[0], key=unfit[1])
            await trial.publish(20)
            async with trial.bench.gateway(trial.sink) as (node, run):
                await run.ready(WAIT_S)
                await trial.check()
                peer.pause()
                await trial.publish(120)
                await asyncio.sleep(SLOW_S)
                peer.resume()
                await trial.check()
                await trial.bench.until_problem(node, "has dead letters: 1", is_there=unfit is not None)

        run_trial(_Trial, test, peer, tmp_path, monkeypatch)
