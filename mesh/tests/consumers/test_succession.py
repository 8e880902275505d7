"""A node that replaces a retired one continues its consumers."""

import time

import pytest

import meshfold as mf
from meshfold.core.errors import GrantDenied
from meshfold.testing import simulate

pytestmark = pytest.mark.slow

KWH = mf.route("meter/power/kwh", int, retention="30d")
DOUBLES = mf.route("centre/power/doubles", int, retention="30d")
RUNNING = mf.route("centre/power/running", int, retention="30d")
MINUTES = mf.route("centre/power/minutes", int, retention="30d")
RULES = """
roles.centre = { reads = ["meter/>"], runs = ["doubles", "running", "minutes", "bill", "notify"] }
roles.meter.reads = ["centre/>"]
nodes = { centre = ["centre"], meter = ["meter"] }
"""
SECOND = 10**9


class Plant:
    """A meter that reads 1, 2, 3 and so on, every 20 s of event time, and the node that processes them."""

    def __init__(self, mesh, *, width="1m", **options):
        self.mesh = mesh
        self.width = width
        self.options = options
        self.billed = []
        self.notified = []
        self.count = 0
        self.first_ns = (time.time_ns() // (3600 * SECOND) - 1) * 3600 * SECOND

    async def app(self, node, stop):
        def bill(value: int) -> None:
            self.billed.append(value)

        def notify(value: int) -> None:
            self.notified.append(value)

        node.pipe(KWH).map(mf.value * 2).into(DOUBLES, name="doubles", **self.options)
        node.pipe(KWH).scan(mf.sum_()).into(RUNNING, name="running", **self.options)
        minutes = node.pipe(KWH).tumbling_window(self.width, aggregate=mf.sum_())
        minutes.into(MINUTES, name="minutes", **self.options)
        node.on(KWH, name="bill", **self.options)(bill)
        node.on(DOUBLES, name="notify", **self.options)(notify)

    async def start(self):
        self.meter, _ = await self.mesh.start("meter", ("centre", self.app))

    async def read(self, readings):
        for _ in range(readings):
            time_ns = self.first_ns + self.count * 20 * SECOND
            self.count += 1
            await self.meter.publish(KWH, self.count, time=time_ns, until="broker")
        await self.mesh.advance(3)

    async def values(self, route, **options):
        events = sorted(await self.meter.history(route, **options), key=lambda event: event.time)
        assert not any("STATE_PARTIAL" in event.taints for event in events)
        return [event.value for event in events if not event.provisional]

    async def assert_each_result_once(self):
        readings = range(1, self.count + 1)
        assert await self.values(DOUBLES, replaced=True) == [2 * value for value in readings]
        assert await self.values(RUNNING, replaced=True) == [value * (value + 1) // 2 for value in readings]
        assert await self.values(MINUTES) == [
            sum(readings[at : at + 3]) for at in range(0, self.count - 3, 3)
        ]
        status = await self.mesh.status()
        assert not status.problems


@pytest.mark.parametrize("failover", [False, True], ids=["disk", "failover"])
def test_a_planned_replacement_repeats_and_loses_nothing(failover):
    async def scenario(mesh):
        plant = Plant(mesh, failover=failover)
        await plant.start()
        await plant.read(4)
        await mesh.stop("centre")
        await plant.read(1)
        await mesh.replace("centre")
        await plant.read(2)
        await mesh.advance(12)

        await plant.assert_each_result_once()
        assert plant.billed == [1, 2, 3, 4, 5, 6, 7]
        assert plant.notified == [2, 4, 6, 8, 10, 12, 14]
        assert not (await mesh.status()).warnings

        await plant.meter.publish(KWH, 100, time=plant.first_ns + SECOND, until="broker")
        await mesh.advance(5)
        assert await plant.values(MINUTES) == [106, 15]

    simulate(scenario, rules=RULES)


def test_after_a_crash_only_handlers_repeat_what_was_not_reported():
    async def scenario(mesh):
        plant = Plant(mesh)
        await plant.start()
        await plant.read(2)
        await mesh.advance(5)
        await plant.read(3)
        await mesh.replace("centre")
        await plant.read(2)
        await mesh.advance(5)

        await plant.assert_each_result_once()
        assert plant.billed == [1, 2, 3, 4, 5, 3, 4, 5, 6, 7]

        await mesh.command("consumer rewind running --yes")
        await mesh.advance(8)
        assert await plant.values(RUNNING) == [1, 3, 6, 10, 15, 21, 28]

    simulate(scenario)


def test_a_successor_with_another_version_keeps_the_earlier_results():
    async def scenario(mesh):
        plant = Plant(mesh)
        await plant.start()
        await plant.read(4)
        await mesh.stop("centre")
        plant.width = "2m"
        await mesh.replace("centre")
        await plant.read(3)
        await mesh.advance(5)
        assert await plant.values(MINUTES) == [6, 15]

    simulate(scenario)


@pytest.mark.parametrize("failover", [False, True], ids=["disk", "failover"])
def test_nothing_that_a_stolen_node_has_saved_is_used(failover):
    async def scenario(mesh):
        plant = Plant(mesh, failover=failover)
        await plant.start()
        await plant.read(4)
        await mesh.stop("centre")
        await mesh.command("node retire centre --stolen --nothing-unsent")
        await mesh.replace("centre")
        await plant.read(3)
        await mesh.advance(15)

        assert plant.billed == [1, 2, 3, 4, 1, 2, 3, 4, 5, 6, 7]
        assert await plant.values(RUNNING) == [1, 3, 6, 10, 15, 21, 28]
        assert await plant.values(MINUTES) == [6, 15]

    simulate(scenario, rules=RULES)


def test_lost_dead_letters_are_a_gap():
    async def centre(node, stop):
        def bill(value: int) -> None:
            raise ValueError("no tariff")

        node.on(KWH, name="bill", retry=mf.Retry(0))(bill)

    async def scenario(mesh):
        mesh.allow_failures()
        meter, _ = await mesh.start("meter", centre)
        await meter.publish(KWH, 1, until="broker")
        await mesh.advance(2)
        await mesh.stop("centre")
        await mesh.replace("centre")
        await mesh.advance(5)
        status = await mesh.status()
        assert "dead letters were lost with the node" in str([*status.problems, *status.warnings])

    simulate(scenario)


def test_what_has_expired_meanwhile_is_reported_and_tainted():
    short = mf.route("meter/power/short", int, retention="20s")
    billed = []

    async def centre(node, stop):
        node.pipe(short).map(mf.value * 2).into(DOUBLES, name="doubles")
        node.pipe(short).scan(mf.sum_()).into(RUNNING, name="running")
        node.on(short, name="bill")(lambda value: billed.append(value))

    async def scenario(mesh):
        meter, _ = await mesh.start("meter", centre)
        await meter.publish(short, 1, until="processed")
        await mesh.stop("centre")
        await meter.publish(short, 2, until="broker")
        await mesh.advance(100)
        await meter.publish(short, 3, until="broker")
        await mesh.replace("centre")
        await mesh.advance(8)

        assert billed == [1, 3]
        assert (await meter.history(DOUBLES)).values == [2, 6]
        totals = await meter.history(RUNNING)
        assert ["STATE_PARTIAL" in event.taints for event in totals] == [False, True]
        warnings = str((await mesh.status()).warnings)
        assert all(f"consumer {name} has gaps" in warnings for name in ("doubles", "running", "bill")), (
            warnings
        )

    simulate(scenario)


def test_a_successor_reads_no_further_back_than_its_predecessor():
    other = mf.route("meter/gas/litres", int, retention="30d")
    rules = 'roles.centre.reads = ["meter/power/>"]\nroles.meter.reads = ["centre/>"]\n'
    nodes = 'nodes = { centre = ["centre"], meter = ["meter"] }'

    async def scenario(mesh):
        meter, _ = await mesh.start("meter", "centre")
        await meter.publish(KWH, 1, until="broker")
        await meter.publish(other, 2, until="broker")
        await mesh.stop("centre")
        await mesh.command("node retire centre")
        await mesh.apply(rules.replace("meter/power/>", "meter/>") + nodes)
        await mesh.advance(5)
        assert "may read all that it could" in (await mesh.command("node invite centre")).err
        centre = await mesh.replace("centre")
        assert (await centre.history(KWH)).values == [1]
        with pytest.raises(GrantDenied, match="reads_since"):
            await centre.history(other)

    simulate(scenario, rules=rules + nodes)


def test_a_sample_that_the_predecessor_has_held_is_no_doubtful_repeat():
    async def centre(node, stop):
        node.pipe(KWH).sample("5s").into(MINUTES, name="samples")

    async def scenario(mesh):
        meter, _ = await mesh.start("meter", centre)
        await meter.publish(KWH, 1, until="processed")
        await mesh.stop("centre")
        await mesh.replace("centre")
        await mesh.advance(15)
        samples = await meter.history(MINUTES)
        assert ([(own.value, own.taints) for own in samples], samples.gaps) == ([(1, [])], ())

    simulate(scenario)


def test_a_window_that_only_a_progress_report_has_closed_is_no_doubtful_repeat():
    async def centre(node, stop):
        node.pipe(KWH).tumbling_window("2s", aggregate=mf.sum_()).into(MINUTES, name="minutes")
        node.pipe(MINUTES).tumbling_window("4s", aggregate=mf.sum_()).into(RUNNING, name="rollup")

    async def scenario(mesh):
        meter, _ = await mesh.start("meter", centre)
        await meter.publish(KWH, 1, until="processed")
        await mesh.advance(8)
        assert (await meter.history(RUNNING)).values == [1]
        await mesh.stop("centre")
        await mesh.replace("centre")
        await mesh.advance(4)
        sums = await meter.history(RUNNING)
        assert (sums.values, sums.gaps) == ([1], ())

    simulate(scenario)


def test_a_successor_with_other_keys_repeats_no_result():
    def version(groups):
        async def centre(node, stop):
            grouped = node.pipe(KWH).key_by(lambda kwh: f"group-{kwh % groups}")
            grouped.into(DOUBLES, name="doubles")
            grouped.scan(mf.count()).into(RUNNING, name="running")
            grouped.tumbling_window("1m", aggregate=mf.sum_()).into(MINUTES, name="minutes")

        return centre

    async def scenario(mesh):
        plant = Plant(mesh)
        plant.meter, _ = await mesh.start("meter", ("centre", version(2)))
        await plant.read(1)
        await mesh.advance(5)
        await plant.read(3)
        mesh.kill("centre")
        await mesh.replace("centre", version(1))
        await plant.read(3)
        await mesh.advance(5)

        assert await plant.values(DOUBLES) == [1, 2, 3, 4, 5, 6, 7]
        assert await plant.values(RUNNING) == [1, 1, 2, 2, 5, 6, 7]
        assert sorted(await plant.values(MINUTES)) == [2, 4, 15]

    simulate(scenario)
