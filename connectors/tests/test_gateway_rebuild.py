"""After a change of a gateway file, each row is right for one version, or is tainted."""

import asyncio
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from meshfold.actors import Actor, Effects, In, Out, Tick, actor
from meshfold.connectors import Reading, Readings, Setup
from meshfold.core import Event, Taint
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_connectors.gateway import plan
from meshfold_connectors.gateway.runner import Gateway
from meshfold_connectors.gateway.state_changes import rebuilt_actors
from meshfold_mesh.consumers.pipelines.running.rewinder import Rewinder

pytestmark = pytest.mark.slow

FILE = """format = "meshfold-network/1"
name = "line"
connections = [
  { source = "raw", sink = "scale.in" },
  { source = "scale.out", sink = "total.in" },
  { source = "total.out", sink = "rows" },
]
routes.raw = { address = "gateway/line/raw", schema = "float" }
routes.rows = { address = "gateway/line/rows", schema = { count = "int", sum = "float", max = "float?" } }
sources.meter = { use = "meter", into = "raw", behind_max = false }
actors.scale = { use = "compute", config.expression = "value * 1.0", types.out = "float" }
actors.total = { use = "window", config = { width = "10s", aggregate = { count = "count", sum = "sum" } } }
sinks.table = { use = "table", of = "rows" }
"""
GAINED = FILE.replace('sum = "sum"', 'sum = "sum", max = "max"')
DOUBLED = FILE.replace("1.0", "2.0")


def with_actor(text: str, source: str, entry: str, schema: str) -> str:
    """Add the actor `extra`, whose results also go to the table."""
    links = f'{{ source = "{source}", sink = "extra.in" }}, {{ source = "extra.out", sink = "extras" }},'
    return f"""{text.replace("connections = [", f"connections = [{links}")}
    actors.extra = {entry}
    routes.extras = {{ address = "gateway/line/extras", schema = "{schema}" }}
    sinks.extras = {{ use = "table", of = "extras" }}
    """


class Broken(Actor):
    in_ = In(float)
    out = Out(float)

    def start(self, tick: Tick[None]) -> None:
        raise ConnectionError("no device")

    def run(self, tick: Tick[None]) -> None:
        tick.done()


class Line:
    """A gateway whose source reads the number n at the event time of n seconds, when the test lets it."""

    def __init__(self, mesh: SimulatedMesh, file: Path) -> None:
        self.mesh = mesh
        self.file = file
        self.last = -1
        self.events: dict[str, Event[Any]] = {}
        self.calls: list[float] = []
        self.gateway: Gateway | None = None

    def connector(self, kind: str, name: str) -> type:
        line = self

        class Connector:
            replays = True
            reaches = ()

            async def open(self, setup: Setup) -> None:
                self._next = int(setup.offset or 0) if kind == "source" else 0

            async def read(self) -> Readings:
                while self._next > line.last:  # noqa: ASYNC110 - the test runs in another event loop
                    await asyncio.sleep(0.25)
                numbers = range(self._next, line.last + 1)
                self._next = numbers.stop
                return Readings(
                    [Reading(float(n), "a", (n + 1000) * 10**9) for n in numbers], b"%d" % self._next
                )

            async def write(self, events: list[Event[Any]], offset: bytes) -> None:
                line.events |= {event.id: event for event in events}

            async def ack(self) -> None:
                pass

            async def close(self) -> None:
                pass

        return Connector

    async def start(self, text: str) -> None:
        @actor
        def notify(in_: float) -> float:
            self.calls.append(in_)
            return in_

        async def run(node: Node, stop: asyncio.Event) -> None:
            self.gateway = Gateway(
                self.file, plan.GatewayEnvironment(Effects(), {"notify": notify, "Broken": Broken})
            )
            await self.gateway.run(node, stop)

        self.file.write_text(text)
        await self.mesh.start(("gateway", run))

    async def read_until(self, last: int) -> None:
        self.last = last
        await self.mesh.advance(2)

    async def change(self, text: str) -> None:
        self.file.write_text(text)
        await self.mesh.until(lambda: self.gateway is not None and self.gateway.plan.data == text.encode())

    async def restart(self, text: str) -> None:
        await self.mesh.stop("gateway")
        self.file.write_text(text)
        await self.mesh.restart("gateway")

    def results(self, name: str) -> list[Event[Any]]:
        return [event for event in self.events.values() if event.route.text.endswith(name)]

    async def rows(self, last: int) -> list[dict[str, Any]]:
        """Read one number more than `last`, and return all rows. A tainted one is only marked."""
        self.last = last + 1
        await self.mesh.until(lambda: any(row.time >= (last + 1000) * 10**9 for row in self.results("rows")))
        return [
            {"taints": list(row.taints)}
            if row.taints
            else {k: v for k, v in row.value.items() if v is not None}
            for row in self.results("rows")
        ]


def row(first: int, count: int = 10, scale: int = 1, **more: float) -> dict[str, Any]:
    return {"count": count, "sum": scale * sum(range(first, first + count)), **more}


PARTIAL = {"taints": [Taint.STATE_PARTIAL]}


@pytest.fixture
def line(simulated_mesh: SimulatedMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Line:
    made = Line(simulated_mesh, tmp_path / "line.toml")
    monkeypatch.setattr(plan, "find_class", made.connector)
    return made


@pytest.mark.parametrize(
    ("text", "rebuilt"),
    [
        (FILE.replace('"10s"', '"10000ms", idle = "1h"'), []),
        (with_actor(FILE, "raw", '{ use = "hysteresis", config = { low = 1, high = 2 } }', "bool"), []),
        (GAINED, ["total"]),
        (DOUBLED, ["total"]),
        (FILE.replace("total", "renamed"), ["renamed"]),
    ],
    ids=["same state", "new alarm", "aggregate", "formula", "rename"],
)
async def test_the_rebuilt_actors_are_known_in_advance(line: Line, text: str, rebuilt: list[str]) -> None:
    environment = plan.GatewayEnvironment(Effects())
    before, after = (plan.Plan(line.file, own.encode(), environment) for own in (FILE, text))
    assert rebuilt_actors(before, after) == rebuilt


@pytest.mark.soak_variants
@pytest.mark.parametrize("place", ["broker", "offline", "local"])
async def test_each_row_is_right_for_one_version(line: Line, place: str) -> None:
    def placed(text: str) -> str:
        return (
            text.replace('"float" }\nroutes.rows', '"float", local = true }\nroutes.rows')
            if place == "local"
            else text
        )

    await line.start(placed(FILE))
    await line.read_until(3)
    if place != "broker":
        line.mesh.disconnect("gateway")
    versions = [GAINED, DOUBLED, DOUBLED.replace("total", "renamed"), DOUBLED, FILE]
    for text, last in zip(versions, itertools.count(14, 10)):
        await line.read_until(last)
        await line.change(placed(text))
    expected = [row(0), row(10, max=19), row(20, scale=2), row(30, scale=2), row(40, scale=2), row(50)]
    assert await line.rows(59) == expected


async def test_shorter_windows_leave_no_gap(line: Line) -> None:
    await line.start(FILE)
    await line.read_until(17)
    await line.change(FILE.replace("10s", "2s"))
    assert await line.rows(21) == [row(0), *(row(first, 2) for first in range(10, 22, 2))]


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("step", "then"),
    [("_begin", FILE), ("_check_rewind", FILE), ("_end", DOUBLED)],
    ids=["begin", "replay", "end"],
)
async def test_a_kill_during_a_rebuild_mixes_no_versions(
    line: Line, monkeypatch: pytest.MonkeyPatch, step: str, then: str
) -> None:
    original: Callable[..., None] = getattr(Rewinder, step)
    reached = asyncio.Event()

    def reach(rewinder: Rewinder, *arguments: object) -> None:
        reached.set()
        if step == "_begin":
            original(rewinder, *arguments)

    await line.start(FILE)
    await line.read_until(14)
    with monkeypatch.context() as patch:
        patch.setattr(Rewinder, step, reach)
        await line.change(DOUBLED)
        await line.mesh.until(reached.is_set)
        await line.read_until(16 if step != "_begin" else 14)
        line.mesh.kill("gateway")
    line.file.write_text(then)
    await line.mesh.restart("gateway")
    assert await line.rows(19) == [row(0), row(10, scale=2 if then == DOUBLED else 1)]


async def test_an_alarm_keeps_its_state_and_a_new_one_reports_its_own(line: Line) -> None:
    alarm = '{ use = "hysteresis", config = { low = 1, high = 5 } }'
    await line.start(FILE)
    await line.read_until(12)
    await line.restart(with_actor(GAINED, "scale.out", alarm, "bool"))
    await line.read_until(15)
    await line.change(with_actor(DOUBLED, "scale.out", alarm.replace("5", "500"), "bool"))
    assert await line.rows(19) == [row(0), row(10, scale=2)]
    assert [(event.value, event.taints) for event in line.results("extras")] == [(True, [])]


async def test_a_changed_filter_continues_where_the_rebuild_has_left_it(line: Line) -> None:
    text = FILE.replace('"compute", config.expression = "value * 1.0"', '"deadband", config.by = 3')
    await line.start(text)
    await line.read_until(15)
    await line.change(text.replace("by = 3", "by = 4"))
    assert await line.rows(19) == [{"count": 4, "sum": 0 + 3 + 6 + 9}, {"count": 2, "sum": 12 + 16}]


async def test_side_effects_are_not_repeated_so_the_open_window_is_tainted(line: Line) -> None:
    await line.start(with_actor(FILE, "raw", '{ use = "notify" }', "float"))
    await line.read_until(14)
    await line.change(with_actor(GAINED, "raw", '{ use = "notify" }', "float"))
    assert await line.rows(19) == [row(0), PARTIAL]
    await line.mesh.until(lambda: len(line.results("extras")) == 21)
    assert line.calls == list(range(21)) and not any(event.taints for event in line.results("extras"))


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_needed", [True, False])
async def test_a_row_is_tainted_only_if_its_own_input_has_expired(line: Line, is_needed: bool) -> None:
    def expiring(text: str) -> str:
        other = 'routes.other = { address = "gateway/line/other", schema = "float" }'
        source = 'sources.other = { use = "meter", into = "other", behind_max = false }'
        text = with_actor(f"{text}{other}\n{source}", "other", '{ use = "distinct" }', "float")
        address = "line/raw" if is_needed else "line/other"
        return text.replace(f'{address}",', f'{address}", retention = "5s",')

    await line.start(expiring(FILE))
    await line.read_until(12)
    await line.mesh.advance(40)
    await line.read_until(14)
    await line.change(expiring(GAINED))
    assert await line.rows(19) == [row(0), PARTIAL if is_needed else row(10, max=19)]
    assert not any(event.taints for event in line.results("extras"))


async def test_a_version_that_cannot_start_leaves_the_state_as_it_was(line: Line) -> None:
    line.mesh.allow_failures("is not applied|cannot start")
    await line.start(FILE.replace('line/raw",', 'line/raw", retention = "5s",'))
    await line.read_until(14)
    await line.mesh.advance(40)
    text = line.file.read_text().replace("1.0", "2.0")
    line.file.write_text(with_actor(text, "raw", '{ use = "Broken" }', "float"))
    await line.mesh.until(lambda: line.gateway is not None and line.gateway.refusal is not None)
    assert await line.rows(19) == [row(0), row(10)]


async def test_a_window_that_returns_with_its_input_is_complete(line: Line) -> None:
    other = """routes.other = { address = "gateway/line/other", schema = "float" }
    sources.other = { use = "meter", into = "other", behind_max = false }
    """
    count = '{ use = "window", config = { width = "10s", aggregate = "count" } }'
    both = with_actor(FILE + other, "other", count, "int")
    await line.start(both)
    await line.read_until(12)
    await line.restart(FILE + other)
    await line.read_until(15)
    await line.restart(both.replace("1.0", "2.0"))
    assert await line.rows(19) == [row(0), row(10, scale=2)]
    await line.mesh.until(lambda: len(line.results("extras")) >= 2)
    assert [(event.value, event.taints) for event in line.results("extras")] == [(10, [])] * 2
