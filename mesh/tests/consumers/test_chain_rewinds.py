"""A rewind publishes what differs, and the consumers downstream follow its corrections."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import Taint
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.pipelines import task_outputs
from meshfold_mesh.consumers.pipelines.corrections import replayed_results
from meshfold_mesh.protocol.producer_groups import DURABLE_JOIN_CORRECTORS, JoinCorrectors
from meshfold_mesh.voter.policy import policy_store

FUEL = mf.route("{truck}/meter/fuel", int, retention="30d")
MINUTES = mf.route("fleet/fuel/minutes", int, retention="60d")
HOURS = mf.route("fleet/fuel/hours", int, retention="60d")
TOTALS = mf.route("fleet/fuel/totals", int, retention="60d")
RULES = """
[roles.first]
reads = ["*/meter/fuel"]
publishes = ["fleet/fuel/minutes", "fleet/fuel/alarms"]
runs = ["minutes"]
[roles.later]
publishes = ["fleet/fuel/*"]
runs = ["hours", "totals"]
[roles.panel]
reads = ["fleet/>"]
[nodes]
first = ["w1", "other"]
later = ["w2", "w3"]
panel = ["panel"]
"""
MODES: tuple[dict[str, Any], ...] = ({}, {"failover": True}, {"partitions": 2})
START = datetime(2029, 12, 31, tzinfo=UTC)

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]


def app(declare: Callable[[mf.Node], object]) -> Any:
    async def run(node: mf.Node, stop: asyncio.Event) -> None:
        declare(node)

    return run


class Chain:
    """Readings, their minutes, the hours of those, and a running total of the hours."""

    def __init__(self, mesh: SimulatedMesh, fuel: mf.Route[int] = FUEL) -> None:
        self.mesh = mesh
        self.fuel = fuel
        #: the first version caps each reading
        self.limit = 5
        #: each total that a handler has received, and whether it was recomputed
        self.handled: list[tuple[int, bool]] = []

    def minutes(self, fuel: mf.Route[int] = FUEL, **options: Any) -> Any:
        return app(
            lambda node: (
                node.pipe(fuel)
                .map(lambda litres: min(litres, self.limit))
                .tumbling_window("1m", aggregate=mf.sum_())
                .map(int)
                .into(MINUTES, name="minutes", **options)
            )
        )

    async def start(self, **options: Any) -> None:
        async def handle(event: mf.Event[int]) -> None:
            self.handled.append((event.value, Taint.STATE_RECOMPUTED in event.taints))

        def hours(node: mf.Node) -> None:
            node.pipe(MINUTES).tumbling_window("1h", aggregate=mf.sum_()).map(int).into(
                HOURS, name="hours", **options
            )

        def totals(node: mf.Node) -> None:
            node.pipe(HOURS).scan(lambda total, litres: total + litres, 0).into(
                TOTALS, name="totals", **options
            )

        self.truck, self.panel, *_ = await self.mesh.start(
            "truck",
            ("panel", app(lambda node: node.on(TOTALS, name="display", corrections=False)(handle))),
            ("w1", self.minutes(**options)),
            ("w2", app(hours)),
            ("w3", app(totals)),
        )

    async def fill(self, *readings: tuple[int, int]) -> None:
        """Publish litres at minutes since the start."""
        for minute, litres in readings:
            time = START + timedelta(minutes=minute)
            await self.truck.publish(self.fuel.of("truck"), litres, time=time, until="broker")
        await self.mesh.advance(8)

    async def values(self, route: mf.Route[int]) -> list[int]:
        history = await self.panel.history(route)
        assert not history.gaps
        return [event.value for event in sorted(history, key=lambda e: e.time) if not event.provisional]

    async def rewind(self, to: str = "first", options: str = "") -> str:
        self.limit = 100
        result = await self.mesh.command(f"consumer rewind minutes --since {to} {options} --yes")
        await self.settle()
        return result.out

    async def settle(self) -> None:
        for _ in range(20):
            await self.mesh.advance(2)
            rows = (await self.mesh.command("consumer ls --json")).json["consumers"]
            if not any(row["pending"] or row["rewinding"] for row in rows):
                await self.mesh.advance(10)
                return
        pytest.fail("the rewinds have not ended")


READINGS = (0, 9), (1, 2), (60, 1), (90, 9), (120, 3), (180, 0)


@pytest.mark.parametrize("options", MODES, ids=["local", "failover", "partitions"])
async def test_one_command_corrects_the_chain(simulated_mesh: SimulatedMesh, options: dict[str, Any]) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    await chain.start(**options)
    await chain.fill(*READINGS)
    assert await chain.values(TOTALS) == [7, 13, 16]
    before = await chain.panel.history(MINUTES)

    chain.limit = 100
    preview = await mesh.command("consumer rewind minutes", check=False)
    assert [line.split()[4:] for line in preview.out.splitlines()[1:]] == [["5", "9"]] * 2
    assert "confirm it with --yes" in preview.err
    assert not any(row["pending"] for row in (await mesh.command("consumer ls --json")).json["consumers"])

    # The second hour begins before this time, so it has earlier and recomputed minutes.
    await chain.rewind((START + timedelta(minutes=75)).isoformat())
    assert await chain.values(MINUTES) == [5, 2, 1, 9, 3]
    assert await chain.values(HOURS) == [7, 10, 3]
    await chain.rewind()
    await chain.fill((181, 4), (240, 0))
    assert await chain.values(TOTALS) == [11, 21, 24, 28]
    # The handler gets no past total, but the present one whenever that changes.
    assert chain.handled == [(7, False), (13, False), (16, False), (20, True), (24, True), (28, False)]
    unchanged = {event.id for event in before if event.value != 5}
    assert unchanged <= {event.id for event in await chain.panel.history(MINUTES)}
    assert not (await mesh.status()).problems

    replayed = chain.panel.stream(HOURS, since="first")
    assert sorted([(await anext(replayed)).value for _ in range(4)]) == [3, 4, 10, 11]
    # A replaced result still has its lineage.
    await mesh.command(f"why {before[0].id}")


async def test_a_stopped_consumer_is_corrected_when_it_starts(simulated_mesh: SimulatedMesh) -> None:
    chain = Chain(simulated_mesh)
    await chain.start()
    await chain.fill(*READINGS[:3])
    await simulated_mesh.stop("w2")
    await chain.fill(*READINGS[3:])
    await chain.rewind()
    await simulated_mesh.restart("w2")
    await chain.settle()
    assert await chain.values(TOTALS) == [11, 21, 24]


@pytest.mark.parametrize("options", [{}, {"closed_after": "0s"}], ids=["repaired", "compared"])
async def test_a_limited_rewind_changes_only_its_results_and_the_period_stays_closed(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    chain.truck, chain.panel, _ = await mesh.start("truck", "panel", ("w1", chain.minutes(**options)))
    for minute in range(4):
        for key in "ab":
            await chain.truck.publish(FUEL.of("truck"), 9, key=key, time=START + timedelta(minutes=minute))
    await mesh.advance(5)
    await mesh.command("consumer close minutes --until 1s")
    since, until = ((START + timedelta(minutes=minute)).isoformat() for minute in (1, 2))
    assert "closed" in (await mesh.command("consumer rewind minutes --key b", check=False)).err
    await chain.rewind(since, f"--until {until} --device truck --key b")
    history = await chain.panel.history(MINUTES)
    changed = [(event.key, event.window_start) for event in history if event.value == 9]
    assert (len(history), changed) == (6, [("b", int(START.timestamp() + 60) * 10**9)])
    listed = await mesh.command("consumer differences minutes --json")
    assert len(listed.json["differences"]) == 5


async def test_a_replay_that_exceeds_its_memory_takes_several_passes(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replayed_results, "BYTES_MAX", 1)
    monkeypatch.setattr(task_outputs, "BATCH_EVENTS_MAX", 1)
    chain = Chain(simulated_mesh)
    worker = "w1", chain.minutes(closed_after="0s")
    chain.truck, chain.panel, _ = await simulated_mesh.start("truck", "panel", worker)
    await chain.fill(*READINGS)
    await chain.rewind()
    assert await chain.values(MINUTES) == [9, 2, 1, 9, 3]


@pytest.fixture
def level_4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy_store, "NEWEST_LEVEL", 4)


async def test_at_level_4_it_only_adds_missing_results(level_4: None, simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    chain.truck, chain.panel, _ = await mesh.start("truck", "panel", ("w1", chain.minutes()))
    await chain.fill((0, 9), (5, 0))
    await chain.fill((2, 7))
    assert "upgrade finish" in (await mesh.command("consumer rewind minutes --key a --yes", check=False)).err
    assert "only adds missing results" in await chain.rewind()
    assert (await chain.panel.history(MINUTES)).values == [5, 7]
    assert "upgrade finish" in str((await mesh.status()).warnings)
    await mesh.command("upgrade finish")
    await mesh.advance(5)
    await chain.rewind()
    assert await chain.values(MINUTES) == [9, 7]
    assert not (await mesh.status()).warnings


async def test_an_alarm_that_the_new_version_would_not_have_raised_ends(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    alarms = mf.route("fleet/fuel/alarms", bool, retention="60d")
    paged: list[bool] = []

    def declare(node: mf.Node) -> None:
        capped = node.pipe(FUEL).map(lambda litres: min(litres, chain.limit))
        capped.hysteresis(low=2, high=8).into(alarms, name="minutes")
        node.on(alarms, name="pager", corrections=False)(paged.append)

    chain.limit = 100
    chain.truck, panel, _ = await mesh.start("truck", "panel", ("w1", app(declare)))
    await chain.fill((0, 1), (1, 9))
    chain.limit = 5
    await mesh.command("consumer rewind minutes --yes")
    await chain.settle()
    assert paged == [False, True, False]
    assert (
        (await panel.history(alarms)).values
        == [own.value for own in (await panel.latest(alarms)).values()]
        == [False]
    )


async def test_a_rewind_leaves_the_results_of_another_writer(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    await chain.start()
    # With the same input, the second pipeline would be refused.
    await mesh.start(("other", chain.minutes(FUEL.of("truck"))))
    await chain.fill((0, 9), (1, 0))
    assert await chain.values(MINUTES) == [5, 5]
    chain.limit = 100
    await mesh.command("consumer rewind minutes --node other --yes")
    await chain.settle()
    assert sorted(await chain.values(MINUTES)) == [5, 9]


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("before", "after"),
    [({"partitions": 3}, {"partitions": 2}), ({}, {"failover": True}), ({"failover": True}, {})],
    ids=["other partitions", "to failover", "to the disk"],
)
async def test_it_withdraws_the_results_of_its_earlier_tasks(
    simulated_mesh: SimulatedMesh, before: dict[str, Any], after: dict[str, Any]
) -> None:
    chain = Chain(simulated_mesh)
    await chain.start(**before)
    await chain.fill(*READINGS)
    await simulated_mesh.restart("w1", chain.minutes(**after))
    await simulated_mesh.advance(10)
    await chain.rewind((START + timedelta(minutes=75)).isoformat())
    assert await chain.values(TOTALS) == [7, 17, 20]


async def test_it_withdraws_the_results_of_a_node_from_which_it_has_moved(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    chain.truck, chain.panel, _ = await mesh.start("truck", "panel", ("w1", chain.minutes()))
    await chain.fill(*READINGS[:3])
    await mesh.restart("w1", chain.minutes(failover=True))
    await chain.fill(*READINGS[3:5])
    await mesh.stop("w1")
    other = await mesh.start(("other", chain.minutes()))
    await chain.fill(*READINGS[5:])
    producers = {event.producer for event in await chain.panel.history(MINUTES)}
    assert len(producers) == 3

    async def may_withdraw() -> bool:
        queries = (JoinCorrectors(MINUTES.address, producer) for producer in producers)
        return any([(await other.admin.query(DURABLE_JOIN_CORRECTORS, own)).group for own in queries])

    # Only an operator's rewind permits that.
    assert not await may_withdraw()
    await chain.rewind()
    assert await chain.values(MINUTES) == [9, 2, 1, 9, 3]
    assert not await may_withdraw()


async def test_results_whose_input_has_expired_are_kept(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh, FUEL.with_options(retention="2h"))
    await chain.start()
    for _ in range(5):
        await chain.truck.publish(chain.fuel.of("truck"), 9, until="broker")
        await mesh.advance(2)
        await mesh.skip("50m")
    await mesh.advance(70)
    assert "the results that depend on them are kept" in await chain.rewind()
    assert await chain.values(MINUTES) == [5, 5, 5, 9, 9]
    assert await chain.values(HOURS) == [10, 5, 9, 9]


async def test_the_command_warns_that_a_table_forgets_its_expired_rows(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    minutes = MINUTES.with_options(retention="2h")
    prices = mf.route("fleet/fuel/prices", int, retention="2h")

    def later(node: mf.Node) -> None:
        node.pipe(minutes).into(HOURS, name="hours")
        node.pipe(minutes).lookup_join(prices, lambda a, b: a * b).into(TOTALS, name="totals")

    first = app(lambda node: node.pipe(FUEL).into(minutes, name="minutes"))
    truck, _, pricing = await mesh.start("truck", ("w1", first), ("w2", app(later)))
    await pricing.publish(prices, 2, until="broker")
    await truck.publish(FUEL.of("truck"), 9, until="broker")
    await mesh.advance(5)
    await mesh.skip("3h")
    await mesh.advance(70)
    preview = (await mesh.command("consumer rewind totals", check=False)).err
    assert "it forgets the expired rows of its table" in preview


async def test_the_command_warns_that_a_refill_has_reordered_a_join(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    litres = mf.route("fleet/fuel/litres", int, retention="2h")
    prices = mf.route("fleet/fuel/prices", int, retention="2h")

    def declare(node: mf.Node) -> None:
        node.pipe(litres).into(HOURS, name="hours")
        node.pipe(litres).lookup_join(prices, max).into(TOTALS, name="totals")

    async def warns(name: str) -> bool:
        result = await mesh.command(f"consumer rewind {name}", check=False)
        return "are tainted ORDER_POSSIBLY_OUT_OF_ORDER" in result.err

    truck, _ = await mesh.start("w3", ("w2", app(declare)))
    await truck.publish(prices, 2, until="broker")
    await truck.publish(litres, 9, until="broker")
    await mesh.advance(40)
    assert not await warns("totals")
    mesh.wipe_broker()
    await mesh.advance(40)
    assert await warns("totals")
    assert not await warns("hours")
    await mesh.skip("3h")
    await truck.publish(litres, 9, until="broker")
    await mesh.advance(70)
    assert not await warns("totals")


@pytest.mark.mesh(grace="7d")
async def test_a_rewind_reaches_back_further_than_an_origin_is_waited_for(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    await chain.start()
    for minute in (0, 30, 60, 120, 180):
        await chain.truck.publish(FUEL.of("truck"), 9, time=START + timedelta(minutes=minute), until="broker")
        await mesh.advance(3)
        await mesh.skip("3d" if minute else "1m")
    await chain.rewind((START + timedelta(minutes=15)).isoformat())
    assert await chain.values(HOURS) == [14, 9, 9]


async def test_a_redriven_event_corrects_the_final_results_downstream(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("a bug")
    broken = {2}

    def check(litres: int) -> int:
        if litres in broken:
            raise mf.Rejected("a bug")
        return litres

    chain = Chain(mesh)
    await chain.start()
    await mesh.restart("w1", app(lambda node: node.pipe(FUEL).map(check).into(MINUTES, name="minutes")))
    await chain.fill(*READINGS)
    broken.clear()
    await mesh.command("consumer redrive minutes")
    await mesh.advance(8)
    hours = await chain.panel.history(HOURS)
    assert [event.value for event in hours if not event.provisional] == [11, 10, 3]
    assert not hours.gaps
    assert "consumer hours has gaps" not in (await mesh.command("status", check=False)).out


async def test_a_replay_from_the_outbox_includes_the_last_progress_report(
    simulated_mesh: SimulatedMesh,
) -> None:
    """Only the report of the quiet producer closes the window."""
    mesh = simulated_mesh
    chain = Chain(mesh)
    fuel = mf.route("w1/meter/fuel", int, retention="30d", local=True)

    def declare(node: mf.Node) -> None:
        capped = node.pipe(fuel).map(lambda litres: min(litres, chain.limit))
        capped.tumbling_window("1s", aggregate=mf.sum_()).map(int).into(MINUTES, name="minutes")

    worker, chain.panel = await mesh.start(("w1", app(declare)), "panel")
    await worker.publish(fuel, 9)
    await mesh.advance(10)
    assert await chain.values(MINUTES) == [5]
    await chain.rewind()
    assert await chain.values(MINUTES) == [9]
