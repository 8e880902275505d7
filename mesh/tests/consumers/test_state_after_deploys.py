"""What a deploy or a closed period leaves of the past keeps no alarm on, and no reader waiting."""

import asyncio
import time

import pytest

import meshfold as mf
from mesh.tests.consumers.test_repairs import app_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.pipelines.corrections.repair import repair
from meshfold_mesh.consumers.pipelines.running import repair_runner

pytestmark = pytest.mark.slow

MINUTE = 60 * 10**9
HEAT = mf.route("truck/reefer/heat", int, retention="30d", max_age="unbounded")
TRAILER = mf.route("truck/trailer/heat", int, retention="30d", max_age="unbounded")
ALARM = mf.route("office/results/alarm", bool, retention="30d")
SUMS = mf.route("office/results/sums", int, retention="30d")
HOURS = mf.route("office/results/hours", int, retention="30d")


class Truck:
    async def start(self, mesh: SimulatedMesh, app) -> Truck:
        self.mesh = mesh
        self.node, _ = await mesh.start("truck", ("office", app))
        self.start_ns = (time.time_ns() // (1440 * MINUTE) - 1) * 1440 * MINUTE
        return self

    async def send(self, minute: int, route=HEAT, **values: int) -> None:
        for key, value in values.items():
            await self.node.publish(route, value, time=self.start_ns + minute * MINUTE, id=minute, key=key)
        await self.mesh.advance(1)

    async def deploy(self, app) -> None:
        await self.mesh.stop("office")
        await self.mesh.restart("office", app)

    async def rows(self, route) -> dict[int, object]:
        events = await self.node.history(route)
        return {
            (own.time - self.start_ns) // MINUTE: (own.value, "partial")
            if "STATE_PARTIAL" in own.taints
            else own.value
            for own in events
            if not own.provisional
        }

    async def latest(self, route) -> dict[str, object]:
        return {event.key: event.value for event in (await self.node.latest(route)).values()}


def alarm_below(limit: int, pages: list[tuple[str, bool]], **delays):
    def declare(node: mf.Node) -> None:
        node.pipe(HEAT).filter(mf.value < limit).hysteresis(5, 8, **delays).into(ALARM, name="alarm")

        @node.on(ALARM, name="pager", corrections=False)
        def page(event: mf.Event[bool]) -> None:
            pages.append((event.key, event.value))

    return app_of(declare)


@pytest.mark.parametrize("delays", [{}, {"high_for": "12m"}], ids=["at once", "delayed"])
async def test_an_alarm_from_before_a_deploy_does_not_stick(simulated_mesh: SimulatedMesh, delays) -> None:
    pages = []
    truck = await Truck().start(simulated_mesh, alarm_below(100, pages, **delays))
    await truck.send(0, corrected=3, filtered=3, cleared=3, stays=3)
    await truck.send(10, corrected=9, filtered=90, cleared=90, stays=9)
    await truck.send(30, corrected=6, filtered=6, cleared=6, stays=6)
    await truck.deploy(alarm_below(50, pages, **delays))
    await truck.send(50, corrected=6, filtered=6, cleared=3, stays=6)
    await simulated_mesh.advance(15)

    await truck.send(10, corrected=3)
    for minute in (45, 40):
        await truck.send(minute, filtered=6, cleared=6, stays=6)
        await simulated_mesh.advance(15)

    states = {"corrected": False, "filtered": False, "cleared": False, "stays": True}
    assert await truck.latest(ALARM) == states
    for key, is_on in states.items():
        assert [value for own, value in pages if own == key] == [False, True, *[False] * (not is_on)]

    for minute in (60, 80):
        await truck.send(minute, **dict.fromkeys(states, 9))
    await simulated_mesh.advance(15)
    assert dict(pages) == await truck.latest(ALARM) == dict.fromkeys(states, True)


async def test_an_alarm_from_a_closed_period_does_not_stick(simulated_mesh: SimulatedMesh) -> None:
    pages = []
    truck = await Truck().start(simulated_mesh, alarm_below(100, pages))
    for minute, value in ((0, 3), (10, 9), (30, 6)):
        await truck.send(minute, reefer=value)
    await simulated_mesh.command("consumer close alarm --until 2029-12-31T01:00Z")
    await simulated_mesh.advance(5)

    await truck.send(10, reefer=3)
    await simulated_mesh.advance(15)

    assert await truck.rows(ALARM) == {0: False, 10: True, 60: (False, "partial")}
    assert [is_on for _, is_on in pages] == [False, True, False]


@pytest.mark.parametrize("minute", [35, 40], ids=["late", "corrected"])
async def test_a_total_is_tainted_if_its_repair_would_cross_an_edit(
    simulated_mesh: SimulatedMesh, minute: int
) -> None:
    def total(function):
        return app_of(lambda node: node.pipe(HEAT).map(function).scan(mf.sum_()).into(SUMS, name="total"))

    truck = await Truck().start(simulated_mesh, total(lambda value: value))
    await truck.send(10, reefer=1)
    await truck.deploy(total(lambda value: 2 * value))
    for own in (30, 40, 50):
        await truck.send(own, reefer=1)

    await truck.send(minute, reefer=100)
    await simulated_mesh.advance(20)

    rows = await truck.rows(SUMS)
    assert [rows[own] for own in (10, 30, 40, 50)] == [1, 3, (5, "partial"), (7, "partial")]
    (warning,) = (await simulated_mesh.status()).warnings
    assert "meshfold consumer rewind total" in str(warning)
    assert "expired" not in str(warning)


@pytest.mark.parametrize("width", ["15m", None], ids=["window", "stateless"])
async def test_a_later_pipeline_does_not_wait_for_a_removed_input(
    simulated_mesh: SimulatedMesh, width: str | None
) -> None:
    def version(*further):
        def declare(node: mf.Node) -> None:
            pipe = node.pipe(HEAT).union(*further) if further else node.pipe(HEAT)
            (pipe.tumbling_window(width, aggregate=mf.sum_()) if width else pipe).into(SUMS, name="sums")
            node.pipe(SUMS).tumbling_window("1h", aggregate=mf.sum_()).into(HOURS, name="hours")

        return app_of(declare)

    truck = await Truck().start(simulated_mesh, version(TRAILER))
    for minute in range(0, 210, 15):
        if minute == 75:
            await truck.deploy(version())
        await truck.send(minute, reefer=1)
        await truck.send(minute, TRAILER, reefer=10)
    await simulated_mesh.advance(20)

    assert await truck.rows(HOURS) == {59: 44, 119: 4 if width else 14, 179: 4}


async def test_no_result_of_an_earlier_version_stays_provisional(simulated_mesh: SimulatedMesh) -> None:
    late = mf.route("office/results/late", int, layer="internal")

    def summing(width: str, **options):
        return lambda pipe: pipe.tumbling_window(width, aggregate=mf.sum_(), idle="1s", **options)

    def large(stages):
        return lambda pipe: stages(pipe).filter(mf.value > 5)

    def limited(pipe):
        return summing("10m")(pipe.take(9))

    #: the earlier and the later stages, and the rows up to the hour
    edits = {
        "late": (summing("10m", late=late), summing("1h", late=late), [(59, 3)]),
        "first": (summing("10m"), lambda pipe: summing("1h")(pipe).results("first"), [(59, 3)]),
        "only-first": (summing("10m"), lambda pipe: summing("10m")(pipe).results("first"), [(9, 3)]),
        "closed": (summing("10m"), summing("1h"), [(59, 3)]),
        "filtered": (summing("10m", late=late), large(summing("10m", late=late)), []),
        "unbounded": (limited, large(limited), []),
        "kept": (summing("10m", late=late), lambda pipe: summing("10m", late=late)(pipe).map(abs), [(9, 3)]),
    }
    routes = {name: mf.route(f"office/results/{name}-sums", int, retention="30d") for name in edits}

    def version(number: int):
        def declare(node: mf.Node) -> None:
            for name, edit in edits.items():
                options = {"closed_after": "0s"} if name == "closed" else {}
                edit[number](node.pipe(HEAT)).into(routes[name], name=name, **options)

        return app_of(declare)

    async def rows(route) -> list[tuple[int, object]]:
        events = await truck.node.history(route, until=truck.start_ns + 60 * MINUTE)
        return [
            ((own.time - truck.start_ns) // MINUTE, "open" if own.provisional else own.value)
            for own in events
        ]

    truck = await Truck().start(simulated_mesh, version(0))
    await truck.send(5, reefer=3)
    await simulated_mesh.advance(5)
    assert [await rows(route) for route in routes.values()] == [[(9, "open")]] * len(edits)

    await truck.deploy(version(1))
    await simulated_mesh.advance(5)
    await truck.send(130, reefer=0)
    await simulated_mesh.advance(15)

    assert {name: await rows(routes[name]) for name in edits} == {name: edits[name][2] for name in edits}
    assert "gaps" not in str((await simulated_mesh.status()).warnings)


async def test_a_repair_that_was_held_up_does_not_delay_the_next_for_minutes(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    delays_s = [20.0]

    async def slow_repair(plan, store):
        await asyncio.sleep(delays_s.pop() if delays_s else 0)
        return await repair(plan, store)

    monkeypatch.setattr(repair_runner, "repair", slow_repair)
    sums = app_of(lambda node: node.pipe(HEAT).tumbling_window("10m", aggregate=mf.sum_()).into(SUMS))
    truck = await Truck().start(simulated_mesh, sums)
    for minute in (30, 5):
        await truck.send(minute, reefer=1)
    await simulated_mesh.advance(22)
    await truck.send(15, reefer=2)
    await simulated_mesh.advance(12)

    assert await truck.rows(SUMS) == {9: 1, 19: 2}


async def test_no_window_of_a_closed_output_mixes_two_versions(simulated_mesh: SimulatedMesh) -> None:
    late = mf.route("office/results/late", int, retention="30d")
    routes = {name: mf.route(f"office/results/{name}-bills", int, retention="30d") for name in "abc"}

    def version(price: int):
        def declare(node: mf.Node) -> None:
            def bills(**options):
                cents = node.pipe(HEAT).map(lambda count: count * price)
                return cents.tumbling_window("10m", aggregate=mf.sum_(), **options)

            bills(late=late).into(routes["a"], name="late")
            bills(idle="1d").results("first").into(routes["b"], name="first")
            bills().into(routes["c"], name="closed", closed_after="0s")

        return app_of(declare)

    truck = await Truck().start(simulated_mesh, version(2))
    for minute, count in ((5, 10), (15, 100), (6, 7)):
        await truck.send(minute, reefer=count)
    await truck.deploy(version(3))
    for minute, count in ((16, 1), (25, 0)):
        await truck.send(minute, reefer=count)
    await simulated_mesh.advance(5)

    assert [await truck.rows(route) for route in routes.values()] == [{9: 20, 19: 303}] * 3
    assert await truck.rows(late) == {6: 14}


@pytest.mark.parametrize("options", [{}, {"latest": True}], ids=["live", "latest"])
async def test_no_window_of_an_output_without_history_mixes_two_versions(
    simulated_mesh: SimulatedMesh, options
) -> None:
    display = mf.route("office/results/display", int, **options)
    seen = []

    def version(price: int):
        def declare(node: mf.Node) -> None:
            node.on(display, name="display")(seen.append)
            cents = node.pipe(HEAT).map(lambda count: count * price)
            cents.tumbling_window("10m", aggregate=mf.sum_()).into(display, name="bills")

        return app_of(declare)

    truck = await Truck().start(simulated_mesh, version(2))
    for minute, count in ((5, 10), (15, 100)):
        await truck.send(minute, reefer=count)
    await truck.deploy(version(3))
    for minute, count in ((16, 1), (25, 0)):
        await truck.send(minute, reefer=count)
    await simulated_mesh.advance(5)

    # After a restart, a handler of a `latest` route gets the present value again.
    assert seen == [20, *[20] * bool(options), 303]


async def test_an_edit_taints_the_open_windows_that_it_keeps(simulated_mesh: SimulatedMesh) -> None:
    def version(price: int):
        def declare(node: mf.Node) -> None:
            cents = node.pipe(HEAT).take(100).map(lambda count: count * price)
            cents.tumbling_window("10m", aggregate=mf.sum_()).into(SUMS, name="bills")

        return app_of(declare)

    truck = await Truck().start(simulated_mesh, version(2))
    for minute, count in ((5, 10), (15, 100)):
        await truck.send(minute, reefer=count)
    await truck.deploy(version(3))
    await simulated_mesh.advance(10)
    for minute, count in ((16, 1), (25, 1), (35, 0)):
        await truck.send(minute, reefer=count)
    await simulated_mesh.advance(10)

    assert await truck.rows(SUMS) == {9: 20, 19: (203, "partial"), 29: 3}
