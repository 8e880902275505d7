"""How often the leading voter saves, and what users see when it falls behind."""

import asyncio
import json
from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_consensus.raft_log import RaftLog
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery
from meshfold_mesh.voter.store.ledger import ledger
from meshfold_mesh.voter.store.ledger.counting_lag import CountingLag
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.monitor import round_limiter, stream_monitor
from meshfold_mesh.voter.store.monitor.round_limiter import RoundLimiter

pytestmark = pytest.mark.slow

WATTS = mf.route("edge/meter/watts", int, retention="7d")


def calls_of(owner: type, method: str) -> Any:
    return patch.object(owner, method, autospec=True, side_effect=getattr(owner, method))


async def publish_for(mesh: SimulatedMesh, node: mf.Node, seconds: int, *routes: mf.Route[int]) -> None:
    for _ in range(seconds // 2):
        for route in routes:
            await node.publish(route, 1)
        await mesh.advance(2)


@pytest.mark.usefixtures("fast_rate")
async def test_growing_and_expiring_routes_are_saved_twice_a_minute(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The burst of a new voter can last for minutes. `RoundLimiter` has its own test.
    monkeypatch.setattr(round_limiter, "BURST", 1)
    mesh = simulated_mesh
    by_age = mf.route("edge/meter/volts", int, retention="32s")
    by_count = mf.route("edge/meter/amps", int, retention="7d", retention_events=16)
    edge = await mesh.start("edge")
    await publish_for(mesh, edge, 36, WATTS, by_age, by_count)
    with calls_of(RaftLog, "put_many") as put:
        await publish_for(mesh, edge, 120, WATTS, by_age, by_count)
    for route in (WATTS, by_age, by_count):
        assert 3 <= sum(route.address in call.args[2] for call in put.call_args_list) <= 5
        assert edge.bridge.share(route).counters["unconfirmed"] <= 40
    for route in (by_age, by_count):
        state = (await edge.admin.query(DURABLE_STATE, RouteStateQuery(route.address))).state
        assert state is not None and 15 <= state.events <= 35


@pytest.mark.usefixtures("fast_rate")
async def test_a_fast_writer_does_not_wait_for_the_regular_save(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(round_limiter, "BURST", 1)
    monkeypatch.setattr(ledger, "UNSAVED_BYTES_MAX", 1000)
    edge = await simulated_mesh.start("edge")
    await publish_for(simulated_mesh, edge, 26, WATTS)
    assert edge.bridge.share(WATTS).counters["unconfirmed"] <= 9


async def test_a_voter_that_is_behind_is_reported_and_not_polled(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    count = Ledger.count

    async def count_slowly(self: Ledger, messages: Sequence[StreamMessage]) -> None:
        await asyncio.sleep(8 * len(messages))
        await count(self, messages)

    async def billing(node: mf.Node, stop: object) -> None:
        @node.on(WATTS, name="billing")
        async def bill(value: int) -> None: ...

    async def lag() -> int | None:
        ((task,),) = json.loads((await mesh.command("consumer ls --json", check=False)).out).values()
        events: int | None = task["lag"]
        return events

    monkeypatch.setattr(stream_monitor, "TURN_MESSAGES", 1)
    edge, office = await mesh.start("edge", ("office", billing))
    await publish_for(mesh, edge, 16, WATTS)
    await mesh.stop(office)
    assert not (await mesh.status()).problems
    with patch.object(Ledger, "count", count_slowly):
        await publish_for(mesh, edge, 60, WATTS)
        with calls_of(DurableLog, "entry_state") as asked:
            await publish_for(mesh, edge, 120, WATTS)
        assert asked.call_count <= 2
        problems = str((await mesh.status()).problems)
        assert "s behind in counting" in problems and "edge/meter/watts" in problems
        assert await lag() is None
    await mesh.until(lambda: not edge.bridge.share(WATTS).counters["unconfirmed"], within=90)
    assert "behind in counting" not in str((await mesh.status()).problems)
    assert await lag() == 90


def test_a_voter_is_behind_only_if_it_stays_busy_with_old_messages() -> None:
    hour_ms = 3_600_000
    lag = CountingLag()
    for now_ms in (0, hour_ms):
        lag.record_batch(now_ms, now_ms + 1, age_ms=hour_ms)
        assert not lag.is_behind
        lag.record_batch(now_ms + 20_000, now_ms + 20_001, age_ms=100)
        assert not lag.is_behind
        lag.record_batch(now_ms + 40_000, now_ms + 40_001, age_ms=11_000)
        assert lag.is_behind
        lag.record_end()


@pytest.mark.parametrize(
    ("routes", "is_awaited", "expected"),
    [(1, False, round_limiter.BURST + 19), (1, True, 600), (2000, True, 60), (100_000, False, 20)],
)
def test_a_waiting_node_gets_fewer_early_rounds_the_more_routes_are_active(
    routes: int, is_awaited: bool, expected: int
) -> None:
    limiter = RoundLimiter(30)
    rounds = 0
    for now_s in range(600):
        if limiter.allows(now_s, is_awaited=is_awaited):
            limiter.record(now_s, routes)
            rounds += 1
    assert rounds == expected
