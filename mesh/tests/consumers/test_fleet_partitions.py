"""The broker sends each partition of a fleet only the entries of its own devices."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_mesh.node.apps.runner import App
from meshfold_mesh.protocol.partition import Partition
from meshfold_mesh.voter.store.readers import consumer_creator

pytestmark = pytest.mark.slow

FUEL = mf.route("{truck}/engine/fuel", float, retention="30d")
RESULTS = mf.route("shared/fuel/results", float, retention="30d")
TRUCKS = [f"truck-{number}" for number in range(6)]


def app_of(declare: Callable[[mf.Node], object]) -> App:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        declare(node)

    return app


def totals(partitions: int, **options: Any) -> App:
    options |= {"partitions": partitions} if partitions else {"failover": True}
    return app_of(
        lambda node: (
            node.pipe(FUEL).tumbling_window("10s", aggregate=mf.sum_()).into(RESULTS, name="job", **options)
        )
    )


async def start_fleet(mesh: SimulatedMesh) -> mf.Node:
    """Return a node that publishes for all trucks."""
    await mesh.apply(
        'closed = true\n[roles.all]\npublishes = ["*/engine/fuel", "shared/>"]\nruns = ["job", "sums"]\n'
        '[nodes]\nall = ["*"]\n'
    )
    return await mesh.start("fleet")


async def rows(mesh: SimulatedMesh) -> list[dict[str, Any]]:
    listed: list[dict[str, Any]] = (await mesh.command("consumer show job --json")).json["consumers"]
    return listed


def test_the_trucks_of_these_tests_are_in_all_partitions() -> None:
    for total in (2, 3):
        assert all(any(Partition(n, total).has(FUEL.of(name).addr) for name in TRUCKS) for n in range(total))


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_filtered", [True, False], ids=["by the broker", "by the reader"])
async def test_each_worker_downloads_only_its_devices(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, is_filtered: bool
) -> None:
    mesh = simulated_mesh
    if not is_filtered:
        monkeypatch.setattr(consumer_creator, "SUBJECTS_MAX", 0)
    blobs = mf.route("{truck}/engine/fuel", bytes, retention="30d")
    seen: list[tuple[str, str | None]] = []

    def declare(node: mf.Node) -> None:
        @node.on(blobs, name="job", partitions=2)
        async def handle(event: mf.Event[bytes]) -> None:
            seen.append((node.name, event.device))

    fleet = await start_fleet(mesh)
    await mesh.start(("w1", app_of(declare)), ("w2", app_of(declare)))
    await mesh.advance(10)
    await fleet.publish(blobs.of(TRUCKS[0]), b"", until="processed")
    seen.clear()
    before = {worker: mesh.network_bytes(worker) for worker in ("w1", "w2")}
    for name in TRUCKS:
        await fleet.publish(blobs.of(name), bytes(200_000), device="trailer", until="processed")
    assert sorted(device or "" for _, device in seen) == [f"{name}/trailer" for name in TRUCKS]
    for worker, count in Counter(worker for worker, _ in seen).items():
        assert count < len(TRUCKS)
        assert (mesh.network_bytes(worker) - before[worker]) // 200_000 == (
            count if is_filtered else len(TRUCKS)
        )
    assert [row["lag"] for row in await rows(mesh)] == [0, 0]


async def test_the_lag_and_the_losses_of_the_partitions_add_up(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("missed|expired")
    short = FUEL.with_options(retention="1h")
    copy = app_of(lambda node: node.pipe(short).map(mf.value * 1.0).into(RESULTS, name="job", partitions=3))
    fleet = await start_fleet(mesh)
    await mesh.start(("w1", copy))
    for name in TRUCKS:
        await fleet.publish(short.of(name), 1.0, until="processed")
    await mesh.stop("w1")
    for name in TRUCKS:
        await fleet.publish(short.of(name), 2.0, until="broker")
    await mesh.advance(2)
    assert sum(row["lag"] for row in await rows(mesh)) == len(TRUCKS)
    await mesh.skip("2h")
    await mesh.advance(12)
    await mesh.restart("w1", copy)
    await mesh.advance(10)
    assert sum(row["missed"] for row in await rows(mesh)) == len(TRUCKS)
    assert [row["lag"] for row in await rows(mesh)] == [0, 0, 0]


@pytest.mark.mesh(grace="30d")
@pytest.mark.parametrize("is_old", [False, pytest.param(True, marks=pytest.mark.soak)], ids=["new", "old"])
async def test_a_partition_without_devices_holds_no_total_back(
    simulated_mesh: SimulatedMesh, is_old: bool
) -> None:
    mesh = simulated_mesh
    sums = mf.route("shared/fuel/sums", float, retention="30d")

    def declare(node: mf.Node) -> None:
        node.pipe(FUEL).map(mf.value * 1.0).into(RESULTS, name="job", partitions=2)
        whole = node.pipe(RESULTS).key_by(lambda _: "all")
        whole.tumbling_window("10s", aggregate=mf.sum_()).into(sums, name="sums")

    fleet = await start_fleet(mesh)
    await mesh.start(("w1", app_of(declare)))
    await mesh.advance(10)
    if is_old:
        # Readers forget a partition that has been silent for nine days.
        await mesh.skip("10d")
    await fleet.publish(FUEL.of(TRUCKS[0]), 1.0, until="processed")
    await mesh.advance(40)
    history = await fleet.history(sums)
    assert [event.value for event in history if not event.provisional] == [1.0]
    assert not history.gaps


async def test_an_invalid_event_is_a_dead_letter_of_its_partition_alone(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    fleet = await start_fleet(mesh)
    await mesh.start(("w1", totals(2)))
    wrong = mf.route("{truck}/engine/fuel", str, retention="30d")
    for name in TRUCKS:
        await fleet.publish(wrong.of(name), "full", until="broker")
    await mesh.advance(5)
    own = [sum(Partition(number, 2).has(FUEL.of(name).addr) for name in TRUCKS) for number in range(2)]
    assert [len(row["dead_letters"]) for row in await rows(mesh)] == own
    await mesh.check_accounting()


async def test_one_failing_event_in_a_shared_step_fails_alone(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    fleet = await start_fleet(mesh)
    for number in range(20):
        for place, name in enumerate(TRUCKS):
            await fleet.publish(FUEL.of(name), 0.0 if (number, place) == (15, 3) else 1.0, until="broker")
    await mesh.start(
        (
            "w1",
            app_of(lambda node: node.pipe(FUEL).scan(lambda n, v: n + 1 / v, 0.0).into(RESULTS, name="job")),
        )
    )
    await mesh.advance(15)
    results = await fleet.history(RESULTS)
    for name in TRUCKS:
        count = 19 if name == TRUCKS[3] else 20
        assert [event.value for event in results if event.device == name] == list(range(1, count + 1))


async def test_reports_keep_their_place_in_a_shared_step(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    fleet = await start_fleet(mesh)
    # The event times hardly advance, so only the report after six seconds can fire a timer.
    start_ns = time.time_ns() - 10**9
    for number, pause_s in enumerate([3.1, 2.7, 0.1, 0.1]):
        for name in TRUCKS:
            value = 0.0 if (number, name) == (2, TRUCKS[3]) else 2.0**number
            key = "alarm" if number in (0, 3) else "other"
            fleet.publish(FUEL.of(name), value, key=key, time=start_ns + number)
        await mesh.advance(pause_s)
    await mesh.start(
        (
            "w1",
            app_of(lambda node: node.pipe(FUEL).map(8 / mf.value).debounce("4s").into(RESULTS, name="job")),
        )
    )
    await mesh.advance(10)
    alarms = [event for event in await fleet.history(RESULTS) if event.key == "alarm"]
    for name in TRUCKS:
        assert [event.value for event in alarms if event.device == name] == [8.0, 1.0]
    assert [len(row["dead_letters"]) for row in await rows(mesh)] == [1]


async def test_the_acknowledgement_of_one_input_says_nothing_about_another(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    busy, slow = (mf.route(f"source/line/{name}", float, retention="1d") for name in ("busy", "slow"))

    def declare(node: mf.Node) -> None:
        @node.pipeline("job")
        def copy(graph: mf.Graph) -> None:
            for route in (busy, slow):
                graph.pipe(route).into(RESULTS)

    source, _ = await mesh.start("source", ("w1", app_of(declare)))
    await source.publish(slow, 1.0, until="processed")
    for _ in range(5):
        await source.publish(busy, 1.0, until="processed")
    await mesh.stop("w1")
    with pytest.raises(mf.MeshfoldError):
        await source.publish(slow, 2.0, until="processed", timeout=5)
