"""On durable inputs, running state converges to the order of event time."""

import itertools
import time
from random import Random

import pytest

import meshfold as mf
from mesh.tests.consumers.test_repairs import app_of
from meshfold.core import KeyState
from meshfold.testing import SimulatedMesh
from meshfold_mesh.voter.policy import policy_store

pytestmark = pytest.mark.slow

SECOND = 10**9
FUEL = mf.route("{truck}/engine/fuel", int, retention="30d")
HEAT = mf.route("truck/engine/heat", float, retention="30d")
USED = mf.route("depot/fleet/used", int, retention="30d")
ALARM = mf.route("depot/fleet/alarm", bool, retention="30d")
OUT_OF_ORDER = "ORDER_POSSIBLY_OUT_OF_ORDER"


def _add(state: KeyState[int], litres: int):
    state.value += litres
    yield state.value


TOTALS = {
    "aggregate": lambda pipe: pipe.scan(mf.sum_()),
    "function": lambda pipe: pipe.scan(lambda total, litres: total + litres, 0),
    "process": lambda pipe: pipe.process(_add, 0),
    "expire": lambda pipe: pipe.scan(lambda total, litres: total + litres, 0, expire="1d"),
}


def fleet_total(total=TOTALS["aggregate"], route=FUEL, **options):
    return app_of(
        lambda node: total(node.pipe(route).key_by(lambda _: "all")).into(USED, name="used", **options)
    )


async def rows(node: mf.Node, route) -> list[tuple[int, object]]:
    events = sorted(await node.history(route), key=lambda event: event.time)
    assert not [event for event in events if {"STATE_PARTIAL", OUT_OF_ORDER} & set(event.taints)]
    return [(event.time, event.value) for event in events]


async def latest(node: mf.Node, route) -> object:
    (event,) = (await node.latest(route)).values()
    return event.value


def totals(readings: dict[int, int]) -> list[tuple[int, int]]:
    times = sorted(readings)
    return list(zip(times, itertools.accumulate(readings[at] for at in times), strict=True))


@pytest.mark.parametrize("total", TOTALS.values(), ids=TOTALS)
async def test_a_total_follows_event_time_after_an_outage(simulated_mesh: SimulatedMesh, total) -> None:
    depot, *trucks = await simulated_mesh.start(("depot", fleet_total(total)), "truck-1", "truck-2")
    readings = {}
    for number in range(12):
        if number == 3:
            outage = simulated_mesh.disconnect("truck-2")
        if number == 8:
            outage.end()
        truck = trucks[number % 2]
        event = await truck.publish(FUEL.of(truck.name), 100 ** (number % 2))
        readings[event.time] = event.value
        await simulated_mesh.advance(10)

    assert await rows(depot, USED) == totals(readings)
    assert await latest(depot, USED) == 606
    assert not (await depot.history(USED)).gaps


@pytest.mark.seeds([1], new=20)
async def test_busy_keys_converge_through_corrections_and_kills(
    simulated_mesh: SimulatedMesh, seed: int
) -> None:
    """Readings go on during each repair, and a second stage with state takes the totals."""
    dice = Random(seed)
    total = dice.choice(list(TOTALS.values()))
    app = fleet_total(lambda pipe: total(pipe).map(mf.value // 7).distinct(), failover=bool(seed % 2))
    _, *trucks = await simulated_mesh.start(("depot", app), "truck-1", "truck-2")
    readings: dict[int, int] = {}
    published = []
    for number in range(80):
        truck = dice.choice(trucks)
        route = FUEL.of(truck.name)
        at = time.time_ns() - dice.choice((0,) * 12 + (5, 20)) * SECOND + number
        readings[at] = dice.randint(1, 5)
        await truck.publish(route, readings[at], time=at, id=str(number))
        published.append((truck, route, at, str(number)))
        if dice.random() < 0.04:
            truck, route, at, name = published.pop(dice.randrange(len(published)))
            await truck.withdraw(route, id=name, time=at)
            del readings[at]
        if number == 50:
            simulated_mesh.kill("depot")
            await simulated_mesh.restart("depot")
        await simulated_mesh.advance(dice.choice((0.001, 0.003, 0.02, 0.5)))
    await simulated_mesh.advance(70)

    steps = itertools.groupby(((at, total // 7) for at, total in totals(readings)), lambda row: row[1])
    expected = [next(same) for _, same in steps]
    assert await rows(trucks[0], USED) == expected
    assert await latest(trucks[0], USED) == expected[-1][1]


@pytest.mark.parametrize("rebuild", ["rewind", "replace"])
async def test_a_rebuilt_total_has_its_late_events_in_their_place(
    simulated_mesh: SimulatedMesh, rebuild
) -> None:
    app = fleet_total(lambda pipe: pipe.scan(lambda digits, digit: 10 * digits + digit, 0))
    _, truck = await simulated_mesh.start(("depot", app), "truck-1")
    start_ns = time.time_ns() - 600 * SECOND

    async def send(*digits: int) -> None:
        for digit in digits:
            await truck.publish(FUEL.of(truck.name), digit, time=start_ns + digit * SECOND)
        await simulated_mesh.advance(20)

    await send(1, 3, 4, 2)
    if rebuild == "rewind":
        await simulated_mesh.command("consumer rewind used --since 1h --yes")
    else:
        await simulated_mesh.stop("depot")
        await simulated_mesh.replace("depot")
    await simulated_mesh.advance(20)
    await send(6, 5)

    assert [value for _, value in await rows(truck, USED)] == [1, 12, 123, 1234, 12345, 123456]
    assert not (await simulated_mesh.status()).warnings


async def test_jitter_between_devices_causes_no_corrections(simulated_mesh: SimulatedMesh) -> None:
    depot, near, far = await simulated_mesh.start(("depot", fleet_total()), "truck-1", "truck-2")
    seen = []
    depot.on(USED, name="display")(lambda total: seen.append((total, time.time_ns())))
    await simulated_mesh.advance(5)
    readings = {}
    for _ in range(10):
        at = time.time_ns()
        await near.publish(FUEL.of(near.name), 1, time=at)
        await simulated_mesh.advance(0.7)
        await far.publish(FUEL.of(far.name), 100, time=at - SECOND // 10)
        readings |= {at: 1, at - SECOND // 10: 100}
        await simulated_mesh.advance(0.3)
    last_ns = time.time_ns()
    await simulated_mesh.advance(10)

    assert await rows(depot, USED) == totals(readings)
    assert len(await depot.history(USED, replaced=True)) == len(readings)
    assert [total for total, _ in seen] == [total for _, total in totals(readings)]
    assert seen[-1][1] < last_ns + 2 * SECOND


async def test_merged_events_keep_their_devices(simulated_mesh: SimulatedMesh) -> None:
    def build(node: mf.Node) -> None:
        known = node.pipe(FUEL).filter((mf.device == "truck-1") | (mf.device == "truck-2"))
        known.key_by(lambda _: "all").scan(mf.sum_()).into(USED, name="used")

    depot, *trucks = await simulated_mesh.start(("depot", app_of(build)), "truck-1", "truck-2")
    await simulated_mesh.advance(5)
    readings = {}
    for number in range(10):
        truck = trucks[number % 2]
        event = await truck.publish(FUEL.of(truck.name), 100 ** (number % 2))
        readings[event.time] = event.value
        await simulated_mesh.advance(0.05)
    await simulated_mesh.advance(10)
    assert await rows(depot, USED) == totals(readings)
    assert len(await depot.history(USED, replaced=True)) == len(readings)


async def test_a_key_with_one_writer_does_not_wait(simulated_mesh: SimulatedMesh) -> None:
    app = app_of(lambda node: node.pipe(FUEL).scan(mf.sum_()).into(USED, name="used"))
    depot, *trucks = await simulated_mesh.start(("depot", app), "truck-1", "truck-2")
    await simulated_mesh.advance(5)
    for count in (2, 4):
        for truck in trucks:
            await truck.publish(FUEL.of(truck.name), 1)
        await simulated_mesh.advance(1)
        assert len(await depot.history(USED)) == count


class Alarm:
    """An alarm, and a handler that pages."""

    async def start(self, mesh: SimulatedMesh, heat=HEAT, **delays) -> Alarm:
        self.mesh = mesh
        self.heat = heat
        self.start_ns = time.time_ns() - 3600 * SECOND
        app = app_of(lambda node: node.pipe(heat).hysteresis(80, 90, **delays).into(ALARM, name="alarm"))
        self.depot, self.truck = await mesh.start(("depot", app), "truck")
        self.pages = []
        self.depot.on(ALARM, name="pager")(self.pages.append)
        await mesh.advance(1)
        return self

    async def send(self, *readings: tuple[int, float | None]) -> None:
        for second, value in readings:
            await self.truck.publish(self.heat, value, time=self.start_ns + second * SECOND, id=str(second))
        await self.mesh.advance(10)

    async def state(self) -> tuple[list[tuple[int, object]], list[bool], bool]:
        """Return the transitions, the pages and the latest value."""
        stored = [((at - self.start_ns) // SECOND, is_on) for at, is_on in await rows(self.depot, ALARM)]
        return stored, self.pages, await latest(self.depot, ALARM)


async def test_an_alarm_does_not_page_for_the_past(simulated_mesh: SimulatedMesh) -> None:
    alarm = await Alarm().start(simulated_mesh)
    await alarm.send((0, 70.0), (100, 70.0))

    await alarm.send((50, 95.0))
    assert await alarm.state() == ([(0, False), (50, True), (100, False)], [False], False)

    await alarm.send((200, 95.0))
    await alarm.send((150, 95.0), (20, 99.0), (30, 60.0))
    transitions = [(0, False), (20, True), (30, False), (50, True), (100, False), (150, True)]
    assert await alarm.state() == (transitions, [False, True], True)


async def test_an_alarm_does_not_stick(simulated_mesh: SimulatedMesh) -> None:
    alarm = await Alarm().start(simulated_mesh)
    await alarm.send((0, 70.0), (100, 95.0), (200, 85.0))

    await alarm.send((100, 75.0))
    assert await alarm.state() == ([(0, False)], [False, True, False], False)

    await alarm.send((150, 95.0))
    assert await alarm.state() == ([(0, False), (150, True)], [False, True, False, True], True)

    await alarm.send((300, 85.0), (400, 70.0))
    assert (await alarm.state())[1:] == ([False, True, False, True, False], False)


async def test_the_delay_of_an_alarm_follows_event_time(simulated_mesh: SimulatedMesh) -> None:
    alarm = await Alarm().start(simulated_mesh, high_for="600s")
    await alarm.send((0, 70.0), (1000, 95.0), (1700, 95.0))
    assert await alarm.state() == ([(0, False), (1600, True)], [False, True], True)

    # A dip cancels that delay. The next one has begun, and is still running.
    await alarm.send((1300, 70.0))
    assert await alarm.state() == ([(0, False)], [False, True, False], False)

    await alarm.send((2400, 95.0))
    assert await alarm.state() == ([(0, False), (2300, True)], [False, True, False, True], True)

    await alarm.send((100, 95.0), (800, 70.0))
    transitions = [(0, False), (700, True), (800, False), (2300, True)]
    assert await alarm.state() == (transitions, [False, True, False, True], True)


async def test_a_null_neither_begins_nor_ends_the_delay_of_an_alarm(simulated_mesh: SimulatedMesh) -> None:
    heat = mf.route("truck/engine/heat", float | None, retention="30d")
    alarm = await Alarm().start(simulated_mesh, heat, high_for="600s")
    await alarm.send((0, 70.0), (500, None), (1000, 95.0), (1200, None), (1700, None))
    await alarm.send((1300, None))
    assert await alarm.state() == ([(0, False), (1600, True)], [False, True], True)

    await alarm.send((400, 95.0))
    assert await alarm.state() == ([(0, False), (1000, True)], [False, True], True)

    await alarm.send((400, None), (1000, None))
    assert await alarm.state() == ([(0, False)], [False, True, False], False)


@pytest.fixture
def level_4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy_store, "NEWEST_LEVEL", 4)


@pytest.mark.usefixtures("level_4")
async def test_a_delay_goes_on_while_the_level_is_raised(simulated_mesh: SimulatedMesh) -> None:
    alarm = await Alarm().start(simulated_mesh, high_for="600s")
    for second, value in ((0, 70.0), (1000, 95.0)):
        await alarm.truck.publish(HEAT, value, time=alarm.start_ns + second * SECOND)
    await simulated_mesh.advance(10)
    await simulated_mesh.stop("depot")
    alarm.depot = await simulated_mesh.restart("depot")
    await simulated_mesh.command("upgrade finish")
    await simulated_mesh.advance(5)

    await alarm.send((1700, 95.0), (2000, 70.0), (3000, 70.0))
    await alarm.send((2200, 95.0))

    stored, _, is_on = await alarm.state()
    assert stored == [(0, False), (1600, True), (2000, False), (2800, True), (3000, False)]
    assert not is_on


PERIODS = {
    "throttle": (lambda pipe: pipe.throttle("10s"), [2, 1, 4]),
    "coalesce_latest": (lambda pipe: pipe.coalesce_latest("10s"), [2, 3, 4]),
    "debounce": (lambda pipe: pipe.debounce("10s"), [2, 3, 4]),
    "sample": (lambda pipe: pipe.sample("1m"), [2, 4]),
}


@pytest.mark.parametrize(("stage", "expected"), PERIODS.values(), ids=PERIODS)
async def test_a_period_in_the_future_goes_on_after_an_older_event(
    simulated_mesh: SimulatedMesh, stage, expected
) -> None:
    fuel = mf.route("truck/engine/fuel", int, retention="1d", max_age="5s")
    app = app_of(lambda node: stage(node.pipe(fuel)).into(USED, name="used"))
    depot, truck = await simulated_mesh.start(("depot", app), "truck")
    ahead_ns = (time.time_ns() // (60 * SECOND) + 4) * 60 * SECOND

    times = (ahead_ns, time.time_ns(), ahead_ns + 7 * SECOND, ahead_ns + 30 * SECOND)
    for litres, at in enumerate(times, 1):
        await truck.publish(fuel, litres, time=at)
        await simulated_mesh.advance(1)
    await simulated_mesh.advance(480)

    assert [value for _, value in await rows(depot, USED)] == expected


def _drive(state: KeyState[int], litres: int) -> None:
    state.value += litres
    state.cancel_timer()
    state.set_timer(state.time + 25 * SECOND)


def _end_tour(state: KeyState[int]):
    yield state.value
    state.clear()


def tours(readings: dict[int, int]) -> list[tuple[int, int]]:
    ended: list[tuple[int, int]] = []
    for at in sorted(readings):
        total = ended.pop()[1] if ended and at <= ended[-1][0] else 0
        ended.append((at + 25 * SECOND, total + readings[at]))
    return ended


@pytest.mark.seeds([1, 2], new=20)
async def test_the_timers_of_a_shared_key_follow_event_time(simulated_mesh: SimulatedMesh, seed: int) -> None:
    dice = Random(seed)
    app = fleet_total(lambda pipe: pipe.process(_drive, 0, on_timer=_end_tour), failover=bool(seed % 2))
    _, *trucks = await simulated_mesh.start(("depot", app), "truck-1", "truck-2")
    readings = {}
    for number in range(24):
        if number == 6:
            outage = simulated_mesh.disconnect("truck-2")
        if number == 15:
            outage.end()
        if number == 17:
            simulated_mesh.kill("depot")
            await simulated_mesh.restart("depot")
        truck = dice.choice(trucks)
        event = await truck.publish(FUEL.of(truck.name), dice.randint(1, 9))
        readings[event.time] = event.value
        await simulated_mesh.advance(dice.choice((0.2, 3, 14, 30)))
    await simulated_mesh.advance(120)

    assert await rows(trucks[0], USED) == tours(readings)
    assert not (await trucks[0].history(USED)).gaps


async def test_timers_of_online_devices_need_no_corrections(simulated_mesh: SimulatedMesh) -> None:
    app = fleet_total(lambda pipe: pipe.process(_drive, 0, on_timer=_end_tour))
    depot, *trucks = await simulated_mesh.start(("depot", app), "truck-1", "truck-2")
    seen = []
    depot.on(USED, name="display")(seen.append)
    await simulated_mesh.advance(5)
    readings = {}
    for number, pause_s in enumerate((1, 1, 26, 24, 26, 26, 1, 120)):
        truck = trucks[number % 2]
        event = await truck.publish(FUEL.of(truck.name), 2**number)
        readings[event.time] = event.value
        await simulated_mesh.advance(pause_s)

    assert seen == [total for _, total in tours(readings)] == [7, 24, 32, 192]
    assert len(await depot.history(USED, replaced=True)) == len(seen)


async def test_an_alarm_goes_on_after_a_wrong_date(simulated_mesh: SimulatedMesh) -> None:
    alarm = await Alarm().start(simulated_mesh)
    await alarm.send((0, 70.0), (400 * 86_400, 70.0), (10, 95.0), (20, 70.0))
    assert alarm.pages == [False, True, False]


async def _last_totals(node: mf.Node, count: int) -> list[tuple[int, bool]]:
    events = list(await node.history(USED, since="1m"))[-count:]
    return [(event.value, OUT_OF_ORDER in event.taints) for event in events]


async def test_a_late_event_is_applied_as_it_arrives_once_input_has_expired(
    simulated_mesh: SimulatedMesh,
) -> None:
    fuel = mf.route("truck/engine/fuel", int, retention="2m")
    depot, truck = await simulated_mesh.start(("depot", fleet_total(route=fuel)), "truck")
    await truck.publish(fuel, 1, time=time.time_ns())
    await simulated_mesh.advance(150)

    await truck.publish(fuel, 10, time=time.time_ns())
    await truck.publish(fuel, 100, time=time.time_ns() - 5 * SECOND)
    await simulated_mesh.advance(10)

    assert sorted(await _last_totals(depot, 2)) == [(11, False), (111, True)]


async def test_a_repair_reads_at_most_100_000_events_of_a_key(simulated_mesh: SimulatedMesh) -> None:
    fuel = mf.route("truck/engine/fuel", int, retention="1d")
    app = app_of(
        lambda node: node.pipe(fuel).scan(mf.sum_()).filter(mf.value > 100_000).into(USED, name="used")
    )
    depot, truck = await simulated_mesh.start(("depot", app), "truck")
    at = time.time_ns() - 30 * SECOND
    await truck.publish_many(fuel, [1] * 100_001, times=range(at, at + 100_001))
    await simulated_mesh.advance(10)

    await truck.publish(fuel, 10, time=at - 1)
    await simulated_mesh.advance(10)

    assert sorted(await _last_totals(depot, 2)) == [(100_001, False), (100_011, True)]


TIMERS = {
    "debounce": (lambda pipe: pipe.debounce("10s"), 12),
    "session": (lambda pipe: pipe.session_window("10s", aggregate=mf.sum_()), 78),
    "process": (lambda pipe: pipe.process(_drive, 0, on_timer=_end_tour), 78),
}


@pytest.mark.parametrize(("stage", "expected"), TIMERS.values(), ids=TIMERS)
async def test_a_clock_that_is_ahead_fires_no_timer_of_another_key(
    simulated_mesh: SimulatedMesh, stage, expected
) -> None:
    flow = mf.route("pump/water/flow", int, retention="1d")
    app = app_of(lambda node: stage(node.pipe(flow)).into(USED, name="used"))
    depot, pump = await simulated_mesh.start(("depot", app), "pump")
    seen = []
    depot.on(USED, name="display")(seen.append)

    for litres in range(1, 13):
        await pump.publish(flow, litres, key="inlet", time=time.time_ns() + 40 * SECOND)
        await pump.publish(flow, litres, key="outlet", time=time.time_ns())
        await simulated_mesh.advance(5)
    await simulated_mesh.advance(90)

    assert sorted(seen) == [expected, expected]
    assert [value for _, value in await rows(depot, USED)] == [expected, expected]
