"""A device that only writes durable routes reports rarely, and nobody queries it while it is healthy."""

from collections import Counter
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.rpc.responder import Responder

KWH = mf.route("{meter}/power/kwh", int, retention="7d")
RULES = """
[roles.meter]
publishes = ["{self}/power/>"]
dormant_after = "10m"
[nodes]
meter = ["meter"]
"""

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]


def is_low(node: mf.Node) -> bool:
    return parts_of(node).presence.heartbeats.interval_s == 60


@pytest.fixture
async def meter(simulated_mesh: SimulatedMesh) -> mf.Node:
    node = await simulated_mesh.start("meter")
    await node.publish(KWH.of("meter"), 1, until="broker")
    await simulated_mesh.until(lambda: is_low(node), 30)
    return node


@pytest.fixture
def queries(monkeypatch: pytest.MonkeyPatch) -> Counter[tuple[str, str, str]]:
    """The queries from now on, by sender, command and recipient."""
    counts = Counter[tuple[str, str, str]]()
    work = Responder._work

    async def counting(responder: Responder, sender: Any, query: Any, send_part: Any) -> Any:
        counts[sender.name, query.command, responder._me.name] += 1
        return await work(responder, sender, query, send_part)

    monkeypatch.setattr(Responder, "_work", counting)
    return counts


async def test_a_rule_or_a_consumer_restores_the_fast_rate(
    simulated_mesh: SimulatedMesh, meter: mf.Node
) -> None:
    mesh = simulated_mesh
    # This leader has not sent it any settings.
    await mesh.restart("hub")
    await mesh.advance(30)
    await mesh.apply(RULES.replace("[nodes]", 'reporting_rate = "fast"\n[nodes]'))
    await mesh.until(lambda: not is_low(meter), 2)
    await mesh.apply(RULES)
    await mesh.until(lambda: is_low(meter), 30)
    meter.on(KWH.of("meter"), name="print")(lambda value: None)
    await mesh.until(lambda: not is_low(meter), 2)


async def test_its_traffic_does_not_grow_with_earlier_changes_of_the_rules(
    simulated_mesh: SimulatedMesh, meter: mf.Node
) -> None:
    mesh = simulated_mesh

    async def idle_bytes() -> int:
        await mesh.advance(70)
        before = mesh.network_bytes("meter")
        await mesh.advance(120)
        return mesh.network_bytes("meter") - before

    await mesh.start("panel")
    quiet = await idle_bytes()
    for number in range(15):
        await mesh.apply(f'{RULES}panel = ["panel"]\n[roles.panel]\nreads = ["line/tags/t{number}"]\n')
        await mesh.advance(1)
    assert await idle_bytes() <= 1.15 * quiet and is_low(meter)


async def test_status_queries_it_only_while_it_has_a_problem(
    simulated_mesh: SimulatedMesh,
    queries: Counter[tuple[str, str, str]],
    meter: mf.Node,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    mesh = simulated_mesh
    monkeypatch.setattr("meshfold_ops.cli.status.HEALTHY_QUERIED_MAX", 0)

    async def problems() -> tuple[list[str], bool]:
        await mesh.advance(1)
        queries.clear()
        status = await mesh.status()
        assert [node.name for node in status.nodes] == ["hub", "meter"]
        return status.problems + status.warnings, any(query[1:] == ("status", "meter") for query in queries)

    assert await problems() == ([], False)
    meter.bridge.graph.problems.report("sensor", "the sensor is hot")
    assert await problems() == (["meter: the sensor is hot"], True)
    meter.bridge.graph.problems.clear("sensor")
    assert await problems() == ([], False)
    # Nothing reports this one.
    monkeypatch.setattr("meshfold_mesh.protocol.findings.DISK_BYTES_MIN", 2**62)
    await mesh.advance(60)
    assert any(line.startswith("meter has") for line in (await problems())[0])
    assert is_low(meter)


@pytest.mark.parametrize("error", ["-2d", "-10m", "+30s", "+1h"])
async def test_its_wrong_clock_shows_within_two_minutes(
    simulated_mesh: SimulatedMesh, meter: mf.Node, monkeypatch: pytest.MonkeyPatch, error: str
) -> None:
    mesh = simulated_mesh
    monkeypatch.setattr("meshfold_ops.cli.status.HEALTHY_QUERIED_MAX", 0)
    with mesh.set_clock("meter", error):
        await mesh.advance("2m")
        assert any("the clock of meter" in line for line in (await mesh.status()).problems)


async def test_it_requests_keys_only_from_a_new_leader_and_does_not_become_dormant(
    simulated_mesh: SimulatedMesh, queries: Counter[tuple[str, str, str]], meter: mf.Node
) -> None:
    mesh = simulated_mesh
    queries.clear()
    await mesh.advance("30m")
    assert ("meter", "keys", "hub") not in queries
    assert not any(row["dormant"] for row in (await mesh.command("node ls --json")).json["nodes"])
    await mesh.restart("hub")
    await mesh.advance(3)
    assert not (await mesh.status()).problems
    await mesh.advance("10m")
    assert queries["meter", "keys", "hub"] == 1


@pytest.mark.parametrize("outage_s", [100, 200, 230])
async def test_after_an_outage_it_hears_the_voters_at_once(
    simulated_mesh: SimulatedMesh, meter: mf.Node, outage_s: int
) -> None:
    mesh = simulated_mesh
    mesh.kill("broker")
    await mesh.advance(outage_s)
    await mesh.restart("broker")
    for _ in range(8):
        await mesh.advance(9)
        assert not any("majority" in problem for problem in (await mesh.status()).problems)
    assert not (await mesh.status()).problems


@pytest.mark.parametrize("phase_s", [0.0, 2.5])
async def test_a_heartbeat_between_two_checks_does_not_delay_the_next_one(
    simulated_mesh: SimulatedMesh, meter: mf.Node, phase_s: float
) -> None:
    await simulated_mesh.advance(phase_s)
    meter.bridge.graph.problems.report("sensor", "the sensor is hot")
    await simulated_mesh.advance(55)
    for _ in range(20):
        await simulated_mesh.advance(0.5)
        assert ((await meter.diagnostics.report()).echo_age_s or 0) <= 60.5


@pytest.mark.mesh(rules=RULES, voters=("v1", "v2", "v3"))
async def test_a_voter_that_has_missed_the_change_of_the_rate_hears_it_again_at_once(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    voter = parts_of(await mesh.until(lambda: mesh.node("v3")))
    node = await mesh.start("meter")
    await node.publish(KWH.of("meter"), 1, until="broker")
    with mesh.disconnect("v3"):
        # The messages that wait for the voter are lost.
        await mesh.restart("broker")
        await mesh.advance(20)
        assert is_low(node)
    await mesh.until(lambda: voter.trust.directory.alive(bytes.fromhex(node.id)), 15)
