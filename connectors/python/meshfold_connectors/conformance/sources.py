"""The conformance tests for sources.

They check how a source behaves when its peer is down or slow, when its node is killed, and when it receives a
malformed or costly record. They also check its identity, a reconnect, an idle close and the peer's limits.
"""

import asyncio
import time
import tracemalloc
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import SkipTest

from meshfold_connectors.conformance.harness import (
    NUMBERS,
    SLOW_S,
    WAIT_S,
    Harness,
    close_connections,
    required,
    route_of,
    run_scenario,
    until,
)
from meshfold_connectors.conformance.peers import SourcePeer
from meshfold_core.ports.connectors import Setup
from meshfold_mesh.connectors.side_routes import quality_route, refused_route

__all__ = ("SourceConformance",)

#: The most that Python may allocate while a source rejects one message.
MESSAGE_MEMORY_BYTES_MAX: Final = 64 << 20
#: The CPU time for one message is limited to the sum of these multiples: of the time for `_reference_work`,
#: and of that for ordinary messages. So the limit grows with the slowness of the machine.
REFERENCE_FACTOR: Final = 100
ORDINARY_FACTOR: Final = 10
#: A message fails only if it exceeds the limit this often, because other work of the process counts, too.
MEASUREMENTS: Final = 3
#: At this size, a quadratic parser takes several times the limit, and a linear one takes milliseconds.
TEXT_CHARS: Final = 28_000
#: Repeated, they make a parser scan the same text again: unclosed quotes and brackets, separators, padding.
_UNITS: Final = ('<>\\"', '";', "a=b;", ",", "[", "9", 'a","\n')
_COSTLY_TEXTS: Final = (*(unit * (TEXT_CHARS // len(unit)) for unit in _UNITS), " " * TEXT_CHARS + "\v")


class _Scenario:
    """Sends rising numbers from 1, and compares them with what is stored."""

    def __init__(self, harness: Harness, peer: SourcePeer) -> None:
        self.harness = harness
        self.peer = peer
        self.source = peer.connector()()
        self.events = harness.collect(route_of(self.source))
        self.qualities = harness.collect(quality_route(NUMBERS))
        self.sent = 0

    async def send(self, count: int) -> None:
        numbers = range(self.sent + 1, self.sent + count + 1)
        self.sent += count
        await self.peer.send(numbers)

    async def deliver(self) -> None:
        """Send numbers, and wait for the last.

        A source that does not replay may need several, until it listens.
        """
        if self.source.replays:
            await self.send(20)
            await until(self.has_last)
            return
        before = self.sent
        async with asyncio.timeout(WAIT_S):
            while not any(event.value > before for event in self.events):
                await self.send(1)
                await asyncio.sleep(0.1)

    async def deliver_all(self) -> None:
        """Like `deliver`, and wait until no number is on its way."""
        await self.deliver()
        await self.send(1)
        await until(self.has_last)

    def has_last(self) -> bool:
        return any(event.value == self.sent for event in self.events)

    async def check(self, *, has_gap: bool) -> None:
        values = [event.value for event in self.events]
        if self.source.replays:
            assert values == list(range(1, self.sent + 1)), (
                f"not each of {self.sent} once, in order: {values}"
            )
            return
        assert set(values) <= set(range(self.sent + 1)), f"values that nobody has sent: {values}"
        if has_gap:
            key = self.events[-1].key

            def levels() -> list[str]:
                return [event.value.quality for event in self.qualities if event.key == key]

            await until(lambda: "bad" in levels() and levels()[-1] == "good")


async def _check_memory(send: Callable[[], Awaitable[None]], rejections: Callable[[], int]) -> None:
    before = rejections()
    tracemalloc.start()
    try:
        await send()
        await until(lambda: rejections() > before)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < MESSAGE_MEMORY_BYTES_MAX, f"one message took {peak_bytes >> 20} MiB: use Setup.budget"


def _reference_work() -> None:
    """Take about 20 ms of CPU time on a typical machine."""
    sum(range(1_000_000))


async def _check_cpu_time(scenario: _Scenario) -> None:
    sends: dict[str, Callable[[], Awaitable[None]]] = {}
    if (send_costly := getattr(scenario.peer, "send_costly", None)) is not None:
        sends["the costly message"] = send_costly
    if (send_text := getattr(scenario.peer, "send_text", None)) is not None:
        sends |= {f"a text of {text[:8]!r}...": partial(send_text, text) for text in _COSTLY_TEXTS}

    async def cpu_time_s(*steps: Callable[[], Awaitable[None]]) -> float:
        began_s = time.process_time()
        for step in steps:
            await step()
        return time.process_time() - began_s

    async def measure_limit_s() -> float:
        began_s = time.process_time()
        _reference_work()
        reference_s = time.process_time() - began_s
        return REFERENCE_FACTOR * reference_s + ORDINARY_FACTOR * await cpu_time_s(scenario.deliver)

    limit_s = await measure_limit_s()
    for what, send in sends.items():
        measurements = 1
        while (used_s := await cpu_time_s(send, scenario.deliver)) > limit_s:
            assert measurements < MEASUREMENTS, (
                f"{what} took {used_s:.1f} s of CPU time: parse it in one pass, or limit it"
            )
            measurements += 1
            limit_s = await measure_limit_s()


class SourceConformance:
    """The conformance tests for a source.

    A source that can replay must deliver every number exactly once and in order. Any other source must report
    each gap as bad quality.
    """

    def test_a_peer_that_is_down_at_the_start_and_is_killed_later(
        self, peer: SourcePeer, tmp_path: Path, monkeypatch: Any
    ) -> None:
        """Each outage is reported as a problem that clears on its own."""

        async def test(scenario: _Scenario) -> None:
            async with scenario.harness.gateway(scenario.source) as (node, run):
                for _ in range(2):
                    await scenario.harness.until_problem(node, "the source tested has failed")
                    await peer.start()
                    await run.ready(WAIT_S)
                    await scenario.deliver()
                    await scenario.harness.until_problem(node, "has failed", is_there=False)
                    await scenario.check(has_gap=run.counters["connections"] > 1)
                    await scenario.send(20)
                    peer.kill()

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_the_node_is_killed(self, peer: SourcePeer, tmp_path: Path, monkeypatch: Any) -> None:
        """The node is killed while numbers arrive, and more are sent while it is down."""

        async def test(scenario: _Scenario) -> None:
            await peer.start()
            async with scenario.harness.killable_gateway(peer.connector()):
                await scenario.deliver()
                await scenario.send(100)
            await scenario.send(20)
            async with scenario.harness.gateway(scenario.source):
                await scenario.deliver()
                await scenario.check(has_gap=True)

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_a_bad_record_and_a_slow_peer(self, peer: SourcePeer, tmp_path: Path, monkeypatch: Any) -> None:
        """A bad record is stored or reported as bad quality. Neither it nor a slow peer stops the source.

        The message of `send_costly` is rejected with little memory. Neither it nor those of `send_text` take
        much CPU time, during which the node could do nothing else.
        """

        async def test(scenario: _Scenario) -> None:
            refused = scenario.harness.collect(refused_route(NUMBERS))
            await peer.start()
            async with scenario.harness.gateway(scenario.source) as (node, run):
                await run.ready(WAIT_S)
                await scenario.deliver()
                await peer.send_bad()
                await until(
                    lambda: refused or any(event.value.quality != "good" for event in scenario.qualities)
                )
                await scenario.harness.until_problem(node, "the source tested: ")
                await scenario.deliver()
                assert not run.counters["failures"], "a bad record has ended the connection"
                peer.pause()
                await asyncio.sleep(SLOW_S)
                peer.resume()
                await scenario.deliver()
                if (send_costly := getattr(peer, "send_costly", None)) is not None:
                    await _check_memory(send_costly, lambda: len(refused) + run.counters["failures"])
                    await scenario.deliver()
                await _check_cpu_time(scenario)
                await scenario.check(has_gap=False)

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_two_meshes_with_the_same_settings_each_get_everything(
        self, peer: SourcePeer, tmp_path: Path, monkeypatch: Any
    ) -> None:
        """Neither takes over the session, the messages or the offset of the other."""
        if any(effect == "devices" for effect, _ in getattr(peer.connector()(), "reaches", ())):
            raise SkipTest("a device belongs to one machine")

        async def test(first: _Scenario) -> None:
            await peer.start()
            async with first.harness.other_mesh() as harness, first.harness.gateway(first.source) as (_, run):
                second = _Scenario(harness, peer)
                async with harness.gateway(second.source) as (_, other):
                    await run.ready(WAIT_S)
                    await other.ready(WAIT_S)
                    for scenario in (first, second, first):
                        await scenario.deliver_all()
                        first.sent = second.sent = scenario.sent
                    await until(second.has_last)
                    assert not run.counters["failures"] + other.counters["failures"], "they share a session"
                    await first.check(has_gap=False)
                    await second.check(has_gap=False)

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_what_it_reads_is_recreated_and_grows_beyond_the_offset(
        self, peer: SourcePeer, tmp_path: Path, monkeypatch: Any
    ) -> None:
        """It reads all of the new one and reports a gap, both after a stop and while it runs."""
        recreate = required(peer, "recreate")

        async def test(scenario: _Scenario) -> None:
            await peer.start()
            async with scenario.harness.gateway(scenario.source):
                await scenario.deliver()
            await recreate()
            await scenario.send(30)
            async with scenario.harness.gateway(scenario.source) as (_, run):
                await until(lambda: scenario.has_last() and run.counters["gaps"])
                gaps = run.counters["gaps"]
                await recreate()
                await scenario.send(50)
                await until(lambda: scenario.has_last() and run.counters["gaps"] > gaps)
                await scenario.check(has_gap=True)

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_a_reconnect_without_new_data_changes_no_sum(
        self, peer: SourcePeer, tmp_path: Path, monkeypatch: Any
    ) -> None:
        """A value that the peer sends again is no second event."""
        if getattr(peer, "is_polled", False):
            raise SkipTest("each poll is a new reading")

        async def test(scenario: _Scenario) -> None:
            await peer.start()
            for _ in range(2):
                async with scenario.harness.gateway(scenario.source) as (_, run):
                    await run.ready(WAIT_S)
                    await scenario.deliver_all()
            readings = [(event.key, event.value) for event in scenario.events]
            assert len(set(readings)) == len(readings), f"some were counted twice: {readings}"

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)

    def test_a_connection_is_closed_between_two_polls(self, peer: SourcePeer) -> None:
        """That is no outage."""
        if not getattr(peer, "is_polled", False):
            raise SkipTest("the source does not poll current values")
        port = required(peer, "port")

        async def test() -> None:
            source = peer.connector()()
            await peer.start()
            try:
                await source.open(Setup("tested", "tested", NUMBERS))
                for _ in range(3):
                    assert {reading.quality for reading in (await source.read()).items} == {"good"}
                    await source.ack()
                    close_connections(port)
            finally:
                await source.close()
                peer.kill()

        asyncio.run(test())

    def test_the_peer_has_its_smallest_limits(
        self, peer: SourcePeer, tmp_path: Path, monkeypatch: Any
    ) -> None:
        """The source adapts to them without a failure."""
        use_smallest_limits = required(peer, "use_smallest_limits")

        async def test(scenario: _Scenario) -> None:
            use_smallest_limits()
            await peer.start()
            async with scenario.harness.gateway(scenario.source) as (_, run):
                await run.ready(WAIT_S)
                await scenario.send(100)
                await scenario.deliver()
                await scenario.check(has_gap=False)
                assert not run.counters["failures"]

        run_scenario(_Scenario, test, peer, tmp_path, monkeypatch)
