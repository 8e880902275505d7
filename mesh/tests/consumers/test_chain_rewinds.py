"""A rewind supersedes its earlier results, and one command corrects the consumers downstream."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

import meshfold as mf
from meshfold.core import Taint
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.consumers import (
    CONSUMER_COMMAND,
    CONSUMER_LIST,
    CONSUMER_REGISTER,
    TASK_PROGRESS,
    ConsumerName,
    ListTasks,
    RegisterTask,
    SubmitCommand,
)

FUEL = mf.route("{truck}/meter/fuel", int, retention="30d")
MINUTES = mf.route("fleet/fuel/minutes", int, retention="60d")
HOURS = mf.route("fleet/fuel/hours", int, retention="60d")
TOTALS = mf.route("fleet/fuel/totals", int, retention="60d")
RULES = """
[roles.first]
reads = ["*/meter/fuel"]
publishes = ["fleet/fuel/minutes"]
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
            ("panel", app(lambda node: node.on(TOTALS, name="display")(handle))),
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

    async def rewind(self, to: str = "first", *, ends: bool = True) -> str:
        self.limit = 100
        result = await self.mesh.command(f"consumer rewind minutes --since {to} --yes")
        await (self.settle() if ends else self.mesh.advance(8))
        return result.out

    async def settle(self) -> None:
        for _ in range(20):
            await self.mesh.advance(2)
            rows = (await self.mesh.command("consumer ls --json")).json["consumers"]
            if not any(row["pending"] or row["rewinding"] for row in rows):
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

    preview = (await mesh.command("consumer rewind minutes", check=False)).err
    assert (
        preview.index("hours")
        < preview.index("totals")
        < preview.index("display on panel cannot be corrected")
    )
    assert not any(row["pending"] for row in (await mesh.command("consumer ls --json")).json["consumers"])

    # The second hour begins before this time, so it has earlier and recomputed minutes.
    await chain.rewind((START + timedelta(minutes=75)).isoformat())
    assert await chain.values(MINUTES) == [5, 2, 1, 9, 3]
    assert await chain.values(HOURS) == [7, 10, 3]
    await chain.rewind()
    await chain.fill((181, 4), (240, 0))
    assert await chain.values(TOTALS) == [11, 21, 24, 28]
    # No total has counted a result twice, and the new one is not tainted.
    assert chain.handled == [
        *((total, False) for total in (7, 13, 16)),
        *((total, True) for total in (17, 20, 11, 21, 24)),
        (28, False),
    ]
    assert not (await mesh.status()).problems

    replayed = chain.panel.stream(HOURS, since="first")
    assert [(await anext(replayed)).value for _ in range(4)] == [11, 10, 3, 4]
    doubled = chain.panel.pipe(MINUTES).tumbling_window("2h", aggregate=mf.sum_()).stream(since="first")
    assert [await anext(doubled) for _ in range(2)] == [21, 7]
    # A superseded result still has its lineage.
    await mesh.command(f"why {before[0].id}")


async def test_a_stopped_consumer_is_corrected_when_it_starts(simulated_mesh: SimulatedMesh) -> None:
    chain = Chain(simulated_mesh)
    await chain.start()
    await chain.fill(*READINGS[:3])
    await simulated_mesh.stop("w2")
    await chain.fill(*READINGS[3:])
    await chain.rewind(ends=False)
    await simulated_mesh.restart("w2")
    await chain.settle()
    assert await chain.values(TOTALS) == [11, 21, 24]


async def test_a_rewind_of_its_own_keeps_waiting_for_the_one_upstream(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    await chain.start()
    await chain.fill(*READINGS)
    await mesh.stop("w1")
    await chain.rewind(ends=False)
    seek = "consumer rewind hours --yes"
    assert "rewind upstream" in (await mesh.command(seek)).out
    assert "rewind upstream" in (await mesh.command(seek, check=False)).err
    await mesh.restart("w1")
    await chain.settle()
    assert await chain.values(TOTALS) == [11, 21, 24]


async def test_a_rewind_needs_permission_for_each_consumer_and_names_the_rest(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    await chain.start(failover=True)
    await chain.fill(*READINGS)
    chain.limit = 100
    other = await mesh.start("other")
    command = SubmitCommand(ConsumerName("minutes"), "1", "seek_backward")
    downstream = await other.admin.query(CONSUMER_COMMAND, command)
    assert [(one.name, one.limitation) for one in downstream.consumers] == [("hours", "permission")]
    await mesh.restart("w1")
    await mesh.advance(10)
    assert await chain.values(MINUTES) == [9, 2, 1, 9, 3]
    assert await chain.values(TOTALS) == [7, 13, 16]

    await mesh.restart("w2")
    await mesh.advance(5)
    (problem,) = (await mesh.status()).problems
    assert "results of fleet/fuel/minutes that a rewind has superseded" in problem
    await mesh.command(f"{problem.split('`')[-2].removeprefix('meshfold ')} --yes")
    await chain.settle()
    assert await chain.values(TOTALS) == [11, 21, 24]
    assert not (await mesh.status()).problems


async def test_no_writer_supersedes_the_results_of_another_or_its_own_without_a_command(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh)
    await chain.start()
    # With the same input, the second pipeline would be refused.
    other = await mesh.start(("other", chain.minutes(FUEL.of("truck"))))
    await chain.fill((0, 9), (1, 0))
    tasks = (await other.admin.query(CONSUMER_LIST, ListTasks("minutes"))).tasks
    for task in tasks:
        for state_id, recomputed_ns in ((task.progress.state_id, 2**63 - 1), (b"new", 0)):
            claim = msgspec.structs.replace(
                task.progress, state_id=state_id, recomputed_ns=recomputed_ns, is_recomputing=True
            )
            query = RegisterTask("minutes", "main", "pipeline", 0, TASK_PROGRESS.encode(claim))
            await other.admin.query(CONSUMER_REGISTER, query)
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
async def test_it_supersedes_the_results_of_its_earlier_tasks(
    simulated_mesh: SimulatedMesh, before: dict[str, Any], after: dict[str, Any]
) -> None:
    chain = Chain(simulated_mesh)
    await chain.start(**before)
    await chain.fill(*READINGS)
    await simulated_mesh.restart("w1", chain.minutes(**after))
    await simulated_mesh.advance(10)
    await chain.rewind((START + timedelta(minutes=75)).isoformat())
    assert await chain.values(TOTALS) == [7, 17, 20]


async def test_results_whose_input_has_expired_are_kept(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    chain = Chain(mesh, FUEL.with_options(retention="2h"))
    await chain.start()
    for _ in range(5):
        await chain.truck.publish(chain.fuel.of("truck"), 9, until="broker")
        await mesh.advance(2)
        await mesh.skip("50m")
    await mesh.advance(70)
    assert "results from before the retained input are kept" in await chain.rewind()
    assert await chain.values(MINUTES) == [5, 5, 5, 9, 9]
    assert await chain.values(HOURS) == [10, 5, 9, 9]


async def test_the_command_names_what_expiry_keeps_it_from_correcting(simulated_mesh: SimulatedMesh) -> None:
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
    preview = (await mesh.command("consumer rewind minutes", check=False)).err
    assert "hours on w2 is rewound afterwards; it keeps the results of its expired input" in preview
    assert "totals on w2 cannot be corrected: it would forget the expired rows" in preview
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
