"""Gateway files: their validation, and changes while they run."""

from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Any, ClassVar

import pytest

from connectors.tests.support.running_gateway import running
from meshfold.actors import Effects
from meshfold.connectors import Reading, Readings, Setup
from meshfold.core import Event, Retry, route
from meshfold.core.errors import WiringError
from meshfold_connectors import connector_classes
from meshfold_connectors.conformance.harness import Harness, until
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan

EXAMPLE = (Path(__file__).parent / "support/mqtt_to_postgres.toml").read_text()


def plan_of(folder: Path, text: str) -> Plan:
    return Plan(folder / "line.toml", text.encode(), GatewayEnvironment(Effects()))


def test_a_plan_says_what_its_file_needs_and_reads_no_secret(tmp_path: Path) -> None:
    plan = plan_of(tmp_path, EXAMPLE)
    assert plan.errors == [] and plan.extras == ["mqtt", "postgres"]
    assert plan.rules == {
        "publishes": [
            f"gateway/line-7/{end}" for end in ("totals", "weights", "weights-quality", "weights-refused")
        ],
        "reads": ["gateway/line-7/totals"],
    }


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ('{ "$file" = "secrets/database" }', '"sesame"', "does not belong in this file"),
        ('table = "totals"', 'table = { "$file" = "database" }', "cannot be a secret"),
        ('config.table = "totals"', "", "config.table is missing"),
        ("config.topics", "config.topic", "did you mean topics"),
        ("connections = ", 'closed_after = "long"\nconnections = ', "closed_after cannot be 'long'"),
        ("connections = ", 'since = "soon"\nconnections = ', "since='soon' is not a valid position"),
        ("connections = ", "retry = { time = 1 }\nconnections = ", "retry is not valid"),
        ('name = "line-7"', 'name = "history"', "would both run as the consumer"),
        ('use = "mqtt"', 'use = "mqt"', "did you mean"),
        ('of = "totals"', 'of = "total"', "did you mean totals"),
        ('{ count = "int", sum = "float" }', '"float"', "has records"),
        ('sum = "float"', 'sum = "int"', "minute.out is a float"),
        ('sum = "sum"', 'sum = "total"', "there is no aggregate"),
        ('width = "1m"', 'width = "soon"', "width"),
        ('sink = "minute.in"', 'sink = "minute.late"', "not one of the inputs"),
    ],
)
def test_a_mistake_is_one_error(tmp_path: Path, old: str, new: str, error: str) -> None:
    assert old in EXAMPLE
    (only,) = plan_of(tmp_path, EXAMPLE.replace(old, new)).errors
    assert error in str(only) and "sesame" not in str(only)


FLEET = """format = "meshfold-network/1"
name = "fleet"
connections = [
    { source = "litres", sink = "all.in" },
    { source = "all.out", sink = "hour.in" },
    { source = "hour.out", sink = "high.in" },
    { source = "high.out", sink = "alarm" },
]
routes.litres = { address = "{truck}/fuel/litres", schema = "float" }
routes.alarm = { address = "gateway/fuel/alarm", schema = "bool" }
actors.all = { use = "key_by", config = { by = "key" } }
actors.hour = { use = "window", config = { width = "1h", aggregate = "sum" } }
actors.high = { use = "hysteresis", config = { low = 400, high = 500 } }
"""


def test_an_actor_behind_a_window_over_a_fleet_needs_a_choice_of_results(tmp_path: Path) -> None:
    (error,) = plan_of(tmp_path, FLEET).errors
    assert 'give the window results = "first"' in str(error) and "fleet/high" in str(error)
    converted = FLEET.replace(
        '"litres", sink = "all.in" }', '"litres", sink = "unit.a" }, { source = "unit.out", sink = "all.in" }'
    )
    assert plan_of(tmp_path, converted + 'actors.unit = { use = "divide", config = { b = 2 } }').errors
    for old, new in (
        ('"sum"', '"sum", results = "first"'),
        ('"sum"', '"sum", results = "final"'),
        ('by = "key"', 'by = "key", per_device = true'),
        ('by = "key"', 'by = "event_device"'),
        ('width = "1h"', "size = 3"),
        ("{truck}", "truck"),
    ):
        assert not plan_of(tmp_path, FLEET.replace(old, new)).errors


def test_a_sink_has_the_options_of_a_consumer(tmp_path: Path) -> None:
    def with_options(lines: str) -> Plan:
        return plan_of(tmp_path, EXAMPLE.replace('of = "totals"', f'of = "totals"\n{lines}'))

    plan = with_options('retry = 5\nsince = "last"\nfailover = true')
    options = plan.connectors["history"].options
    assert (options["retry"], options["since"], plan.rules["runs"]) == (Retry(5), "last", ["history"])
    plan = with_options('retry = { times = 2, backoff = 1.5 }\nsince = "2030-01-01T08:00Z"')
    assert plan.connectors["history"].options["retry"] == Retry(2, backoff=1.5) and not plan.errors
    for wrong in ('since = "soon"', 'since = "2030-01-01T08:00"', "retry = -1", "retry = { time = 2 }"):
        (error,) = with_options(wrong).errors
        assert wrong.split()[0] in str(error).lower()


def test_a_route_has_the_options_that_it_has_in_python(tmp_path: Path) -> None:
    entry = '[routes.%s]\naddress = "gateway/line-7/%s"\nschema = "float"\n%s\n'
    stored = 'retention_bytes = 2097152\nretention_events = 9\nlinger = "10s"\ncompress = true'
    routes = plan_of(
        tmp_path, EXAMPLE + entry % ("a", "a", stored) + entry % ("b", "b", "latest = true")
    ).routes
    a = routes["a"]
    assert (a.retention, a.retention_bytes, a.retention_events, a.linger, a.compress) == (
        "7d",
        2**21,
        9,
        "10s",
        True,
    )
    assert (routes["b"].retention, routes["b"].latest) == (None, True)
    (error,) = plan_of(tmp_path, EXAMPLE + entry % ("a", "a", "retention_bytes = 5")).errors
    assert "retention_bytes cannot be 5" in str(error)


def test_two_sources_cannot_have_one_address_for_setpoints(tmp_path: Path) -> None:
    source = (
        '[sources.%s]\nuse = "modbus"\ninto = "weights"\nsetpoints = "gateway/line-7/setpoint"\n'
        'config = { url = "tcp://127.0.0.1", tags = [{ key = "on", coil = 0 }] }\n'
    )
    (error,) = plan_of(tmp_path, EXAMPLE + source % "first" + source % "second").errors
    assert "sources.second: the source first takes the setpoints" in str(error)


def test_two_sources_of_one_route_cannot_have_the_same_tag(tmp_path: Path) -> None:
    source = (
        '[sources.%s]\nuse = "modbus"\ninto = "weights"\n'
        'config = { url = "tcp://127.0.0.1", tags = [{ key = "%s", coil = 0 }] }\n'
    )
    first = EXAMPLE + source % ("first", "on")
    assert not plan_of(tmp_path, first + source % ("second", "off")).errors
    (error,) = plan_of(tmp_path, first + source % ("second", "on")).errors
    assert "sources.second: the source first already publishes the tag 'on' on this route" in str(error)


class Counter:
    """A source of another package. It counts without a pause; each number is a second of event time."""

    replays = True
    reaches = ()
    opened: ClassVar[list[int]] = []

    def __init__(self) -> None:
        self._last = 0

    async def open(self, setup: Setup) -> None:
        self._last = int(setup.offset or 0)
        self.opened.append(self._last)

    async def read(self) -> Readings:
        self._last += 1
        return Readings([Reading(float(self._last), "a", self._last * 10**9)], b"%d" % self._last)

    async def ack(self) -> None:
        pass

    async def close(self) -> None:
        pass


class Memory:
    """A sink of another package."""

    reaches = ()
    lists: ClassVar[dict[str, dict[str, Any]]] = {}

    def __init__(self, name: str) -> None:
        if not name:
            raise ValueError("it needs a name")
        self._values = self.lists.setdefault(name, {})

    async def open(self, setup: Setup) -> None:
        pass

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        self._values |= {event.id: event.value for event in events}

    async def close(self) -> None:
        pass


COUNTING = """format = "meshfold-network/1"
name = "line"
connections = [{ source = "numbers", sink = "five.in" }, { source = "five.out", sink = "sums" }]
routes.numbers = { address = "gateway/line/numbers", schema = "float" }
routes.sums = { address = "gateway/line/sums", schema = "float" }
sources.counter = { use = "counter", into = "numbers", behind_max = false, linger = "40ms" }
actors.five = { use = "window", config = { width = "5s", aggregate = "sum" } }
sinks.memory = { use = "memory", of = "sums", config.name = "first" }
"""


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file whose connectors come from entry points."""
    points = {
        "meshfold.sources": metadata.EntryPoint("counter", f"{__name__}:Counter", ""),
        "meshfold.sinks": metadata.EntryPoint("memory", f"{__name__}:Memory", ""),
    }
    installed = metadata.entry_points

    def entry_points(group: str) -> metadata.EntryPoints:
        return metadata.EntryPoints([points[group]]) if group in points else installed(group=group)

    monkeypatch.setattr(metadata, "entry_points", entry_points)
    assert connector_classes.find_class("source", "counter") is Counter
    for name in ("CHECK_S", "SETTLE_S"):
        monkeypatch.setattr(f"meshfold_connectors.gateway.runner.{name}", 0.05)
    monkeypatch.setattr(Counter, "opened", [])
    monkeypatch.setattr(Memory, "lists", {"first": {}, "second": {}})
    (tmp_path / "line.toml").write_text(COUNTING)
    return tmp_path / "line.toml"


async def more_sums(name: str) -> list[float]:
    values = Memory.lists[name]
    before = len(values)
    await until(lambda: len(values) > before + 1)
    return list(values.values())


@pytest.mark.slow
async def test_changes_are_applied_without_loss_and_those_that_do_not_fit_are_not(
    bench: Harness, file: Path
) -> None:
    def change(old: str, new: str) -> None:
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))

    async def refuse(old: str, new: str, problem: str) -> None:
        good = file.read_text()
        change(old, new)
        await until(lambda: problem in "".join(nodes[-1].bridge.graph.problems.lines()))
        await more_sums("second")
        file.write_text(good)
        await until(lambda: not nodes[-1].bridge.graph.problems.open())

    async with running(bench, file) as (gateway, nodes):
        await more_sums("first")
        change("sinks.memory", "sinks.other")
        change('"first"', '"second"')
        await more_sums("second")
        change('sink = "five.in" }', 'sink = "once.in" }, { source = "once.out", sink = "five.in" }')
        change("actors.five", 'actors.once = { use = "deadband", config.by = 0.5 }\nactors.five')
        await until(lambda: "once" in gateway.plan.network.actors)
        await refuse('"second"', '""', "Memory cannot be created")
        await refuse("width", "with", "did you mean")
        assert (len(nodes), Counter.opened) == (1, [0])

        await refuse('sums", schema = "float"', 'sums", schema = "str"', "is not applied")
        change('sums", schema = "float"', 'sums", schema = "float", retention = "30d"')
        await until(lambda: gateway.plan.routes["sums"].retention == "30d")
        await more_sums("second")
        await more_sums("second")

    # The version that was accepted last needs a node without the new route.
    change('sums", schema = "float"', 'sums", schema = "json"')
    change('"30d"', '"40d"')
    async with running(bench, file) as (gateway, nodes):
        await until(lambda: "is not applied" in "".join(nodes[-1].bridge.graph.problems.lines()))
        sums = await more_sums("second")
        assert (len(nodes), gateway.plan.routes["sums"].retention) == (2, "30d")
    assert sums == [sum(range(5 * place, 5 * place + 5)) for place in range(len(sums))]


@pytest.mark.slow
async def test_a_join_of_routes_of_another_node_continues_after_a_restart(bench: Harness, file: Path) -> None:
    file.write_text("""format = "meshfold-network/1"
    name = "line"
    connections = [
      { source = "a", sink = "both.left" }, { source = "b", sink = "both.right" },
      { source = "both.out", sink = "pairs" }
    ]
    routes.a = { address = "hub/line/a", schema = "float" }
    routes.b = { address = "hub/line/b", schema = "int" }
    routes.pairs = { address = "gateway/line/pairs", schema = { left = "float", right = "int", note = "str?" } }
    actors.both = { use = "join", config.within = "1h" }
    sinks.memory = { use = "memory", of = "pairs", config.name = "first" }
    """)  # noqa: E501 - TOML cannot wrap an inline table
    await bench.hub.publish(route("hub/line/a", float, retention="7d"), 1.5, key="k")
    for number in (1, 2):
        async with running(bench, file):
            await bench.hub.publish(route("hub/line/b", int, retention="7d"), number, key="k")
            await until(lambda number=number: len(Memory.lists["first"]) >= number)  # type: ignore[misc] # a default
    assert list(Memory.lists["first"].values()) == [{"left": 1.5, "right": 1}, {"left": 1.5, "right": 2}]
    # The saved version of another file is not started in its place.
    other = file.with_name("other.toml")
    other.write_text(file.read_text().replace('"1h"', '"soon"'))
    with pytest.raises(WiringError, match="soon"):
        async with running(bench, other):
            pass
