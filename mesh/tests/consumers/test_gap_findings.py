"""`status` reports the gaps of a consumer until they are repaired or accepted, or its results expire."""

import time
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

KEPT, LATE, PRICES = (
    mf.route(f"plant/line/{name}", int, retention="7d") for name in ("kept", "late", "prices")
)
BRIEF = mf.route("plant/line/brief", int, retention="30h")
S = 10**9


async def findings(plant: Plant) -> list[str]:
    await plant.mesh.advance(5)
    return [line for line in (await plant.mesh.status()).warnings if "has gaps" in line]


async def results(plant: Plant) -> dict[str | None, object]:
    history = await plant.source.history(RESULTS)
    return {event.key: "tainted" if "STATE_PARTIAL" in event.taints else event.value for event in history}


async def test_late_events_are_reported_until_they_are_accepted_or_have_expired(
    simulated_mesh: SimulatedMesh,
) -> None:
    def declare(node: mf.Node) -> None:
        node.pipe(NUMBERS).tumbling_window("1s", aggregate=len).into(
            RESULTS, name="drops", partitions=2, closed_after="0s"
        )
        node.pipe(NUMBERS).tumbling_window("1s", aggregate=len).into(BRIEF, name="brief", closed_after="0s")
        node.pipe(NUMBERS).tumbling_window("1s", aggregate=len, late=LATE).into(KEPT, name="keeps")

    plant = await Plant.start(simulated_mesh)
    await plant.workers(declare)
    for second in (50, 10):
        for key in "abcdef":
            await plant.source.publish(NUMBERS, 1, key=key, time=second * S)
    await plant.mesh.advance(3)
    await plant.deploy(declare)
    assert len(await findings(plant)) == 2
    await plant.mesh.skip("31h")
    await plant.mesh.command(f"route accept-loss {KEPT.text} --yes")
    (warning,) = await findings(plant)
    assert f"drops has gaps of source in {NUMBERS.text} from 1970-01-01T00:00:10Z" in warning
    await plant.mesh.command(f"route accept-loss {NUMBERS.text} --yes")
    await plant.deploy(declare)
    assert not await findings(plant)


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_redriven", [False, True])
async def test_a_dead_letter_taints_its_own_result_behind_a_route(
    simulated_mesh: SimulatedMesh, is_redriven: bool
) -> None:
    limit = 100

    def checked(value: int) -> int:
        if value > limit:
            raise ValueError("out of range")
        return value

    def declare(node: mf.Node) -> None:
        node.pipe(NUMBERS).map(checked).into(KEPT, name="check", retry=mf.Retry(0))
        node.pipe(KEPT).tumbling_window("1h", aggregate=sum).into(RESULTS, name="sums")

    simulated_mesh.allow_failures("out of range")
    plant = await Plant.start(simulated_mesh)
    await plant.workers(declare)
    for key, value in (("a", 1), ("a", 500), ("b", 2)):
        await plant.source.publish(NUMBERS, value, key=key)
    await plant.mesh.advance(5)
    (finding,) = (await plant.mesh.status()).findings
    assert "check has dead letters" in finding.text
    assert ["sums has gaps" in text for text in finding.consequences] == [True]
    limit = 1000
    await plant.mesh.command("consumer redrive check" if is_redriven else "consumer discard check --yes")
    await plant.mesh.skip("70m")
    assert len(await findings(plant)) == (0 if is_redriven else 1)
    assert await results(plant) == {"a": 501 if is_redriven else "tainted", "b": 2}
    past = await plant.source.history(RESULTS, key="a")
    assert [(gap.reason, gap.key) for gap in past.gaps] == ([] if is_redriven else [("dead_letter", "a")])
    assert not (await plant.source.history(RESULTS, key="b")).gaps
    assert past.to_arrow()["state_partial"].to_pylist() == [not is_redriven]
    why = await plant.mesh.command(f"why {past[0].id}")
    assert ("an event became a dead letter (key 'a', producer 'source')" in why.out) != is_redriven


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "options", [{}, {"partitions": 2, "key_by": {NUMBERS: None, PRICES: None}}], ids=["disk", "partitions"]
)
async def test_a_corrected_and_a_late_price_are_applied_and_leave_no_gap(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    def declare(node: mf.Node) -> None:
        cents = node.pipe(NUMBERS).lookup_join(PRICES, mf.value[0] * mf.value[1])
        cents.tumbling_window("1h", aggregate=sum).into(RESULTS, name="bills", **options)

    plant = await Plant.start(simulated_mesh)
    await plant.workers(declare)
    start_ns = time.time_ns()
    for prices in ({"wrong": 20, "right": 3}, {"wrong": 2, "late": 5}):
        for key, price in prices.items():
            await plant.source.publish(PRICES, price, key=key, time=start_ns, until="broker")
        for key in ("wrong", "right", "late"):
            await plant.source.publish(NUMBERS, 1, key=key, until="broker")
    await plant.mesh.skip("70m")
    assert not await findings(plant)
    assert await results(plant) == {"wrong": 4, "right": 6, "late": 10}
    assert not (await plant.source.history(RESULTS)).gaps
