"""`Node.source` and `Node.sink`, with peers in memory and on simulated time."""

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import pytest

from mesh.tests.support.waiting import until
from meshfold.connectors import Reading, Readings, Setup
from meshfold.core import Event, Retry, Route, Schema, WriteBinding, count, route
from meshfold.core.errors import ConfigError, Rejected, StoreUnavailable, TransportTimeout, WiringError
from meshfold.mesh import LocalMesh, Node
from meshfold.testing import SimulatedMesh
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.connectors.recent_ids import RecentIds
from meshfold_mesh.connectors.side_routes import quality_route, refused_route
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.telemetry.metrics import render

pytestmark = pytest.mark.slow

NUMBERS = route("gateway/line/numbers", float, retention="1d")
COUNTS = route("gateway/line/counts", int, retention="1d")
SETPOINT = WriteBinding.logical("gateway", "line", "setpoint", schema=Schema.float())


class Log:
    """A peer that has a list of readings. The offset is an index."""

    def __init__(self, *readings: Reading, replays: bool = True) -> None:
        self.readings = list(readings)
        self.replays = replays
        self.opened_at: list[int] = []
        self.acknowledged = 0
        self.error: Exception | None = None

    async def open(self, setup: Setup) -> None:
        setup.reveal("sesame")
        if self.error is not None:
            raise self.error
        self._next = int(setup.offset or 0)
        self.opened_at.append(self._next)

    async def read(self) -> Readings:
        while len(self.readings) == self._next and self.error is None:  # noqa: ASYNC110 - simulated time
            await asyncio.sleep(0.05)
        if self.error is not None:
            raise self.error
        items = self.readings[self._next :]
        self._next += len(items)
        return Readings(items, b"%d" % self._next)

    async def ack(self) -> None:
        self.acknowledged = self._next

    async def close(self) -> None:
        pass


class Freezer(Log):
    """A device that takes setpoints, each in `takes_s`."""

    def __init__(self, takes_s: float = 0.0) -> None:
        super().__init__()
        self.takes_s = takes_s
        self.written: list[tuple[str, float]] = []

    async def write(self, key: str, value: float) -> float:
        self.written.append((key, value))
        await asyncio.sleep(self.takes_s)
        return value

    async def app(self, node: Node, stop: asyncio.Event) -> None:
        node.source("freezer", self, into=NUMBERS, setpoints=SETPOINT)
        await stop.wait()


class Table:
    """A peer that stores rows with an offset."""

    def __init__(self) -> None:
        self.rows: list[float] = []
        self.offset = b""
        self.loses_answer = False
        self.lowest = 0.0

    async def open(self, setup: Setup) -> bytes:
        self._secret = setup.reveal("sesame")
        return self.offset

    async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
        if any(event.value < self.lowest for event in events):
            raise Rejected(f"negative, says {self._secret}")
        self.rows += [event.value for event in events]
        self.offset = offset
        if self.loses_answer:
            self.loses_answer = False
            raise ConnectionResetError

    async def close(self) -> None:
        pass


def collect(node: Node, of: Route[Any]) -> list[Event[Any]]:
    events: list[Event[Any]] = []

    async def collect(event: Event[Any]) -> None:
        events.append(event)

    node.on(of, name="collect/{route}")(collect)
    return events


async def problems(node: Node) -> str:
    return "\n".join(problem.text for problem in (await node.diagnostics.report()).problems)


async def test_offset_ids_and_windows_continue_after_a_restart(mesh: LocalMesh) -> None:
    log = Log(*(Reading(1.0, time=second * 10**9, id=second) for second in (1, 2, 2, 3)))
    async with mesh.node("hub") as hub:
        counts = collect(hub, COUNTS)
        for later in ((), (3, 4, 11)):
            log.readings += [Reading(1.0, time=second * 10**9, id=second) for second in later]
            node = mesh.node("gateway")
            node.pipe(NUMBERS).tumbling_window("10s", aggregate=count()).into(COUNTS)
            run = node.source("log", log, into=NUMBERS, behind_max=None)
            async with node:
                await until(lambda: log.acknowledged == len(log.readings))
                assert run.counters["repeated"] == 1
                metrics = render([await node.diagnostics.report()]).decode()
        await until(lambda: counts)
    assert (log.opened_at, [event.value for event in counts]) == ([0, 4], [4])
    assert (
        'connector_events_total{connector="log",kind="source",node="gateway",type="published"} 2' in metrics
    )


async def test_nothing_is_acknowledged_while_the_disk_fails(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise StoreUnavailable("the disk is full", path="durable.db", because="full")

    log = Log()
    async with mesh.node("hub") as hub, mesh.node("gateway") as node:
        await node.source("log", log, into=NUMBERS).ready(30)
        with monkeypatch.context() as patch:
            patch.setattr(LocalStore, "write", fail)
            log.readings.append(Reading(1.0))
            await until(lambda: node.bridge.graph.latest(NUMBERS))
            await hub.diagnostics.report()
            for _ in range(3):
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(1):
                        await until(lambda: log.acknowledged)
            assert "the disk is full" in await problems(node)
        await until(lambda: log.acknowledged)


@pytest.mark.parametrize("is_killed", [False, True])
async def test_readings_that_wait_for_a_stream_are_stored_once_and_hold_up_no_other_route(
    simulated_mesh: SimulatedMesh, is_killed: bool
) -> None:
    log = Log(*(Reading(float(number)) for number in range(10)))
    hub, node = await simulated_mesh.start("panel", "gateway")
    stored = collect(hub, NUMBERS)
    counts = collect(hub, COUNTS)
    stream = node.bridge.graph.stream(NUMBERS, capacity=4, overflow="block")
    source = node.source("log", log, into=NUMBERS)
    await simulated_mesh.until(lambda: source.counters["published"] == 4)
    await node.publish(COUNTS, 1)
    await simulated_mesh.until(lambda: counts)
    assert (stored, log.acknowledged) == ([], 0)
    if is_killed:
        simulated_mesh.kill(node)
        node = await simulated_mesh.restart("gateway")
    else:
        await source.close()
    node.source("log", log, into=NUMBERS)
    await simulated_mesh.advance(1)
    if not is_killed:
        stream.close()
    log.readings.append(Reading(10.0))
    await simulated_mesh.until(lambda: stored and stored[-1].value == 10.0)
    assert [event.value for event in stored] == list(range(11))


async def test_what_cannot_be_used_is_refused_and_closes_no_window(mesh: LocalMesh) -> None:
    bad = [
        Reading(1.0, time=datetime(2099, 1, 1, tzinfo=UTC), raw=b"from 2099"),
        Reading(1.0, time=datetime(2020, 1, 1)),
        Reading(1.0, time=2**70),
        Reading("text"),
        Reading(1.0, key="\ud800"),
        Reading(quality="refused", reason="no JSON", raw=b"{"),
    ]
    async with mesh.node("hub") as hub, mesh.node("gateway") as node:
        numbers = collect(hub, NUMBERS)
        refused = collect(hub, refused_route(NUMBERS))
        node.source("log", Log(*bad, Reading(2.0)), into=NUMBERS)
        await until(lambda: numbers and len(refused) == len(bad))
        assert [event.value for event in numbers] == [2.0]
        assert refused[0].value.payload == b"from 2099" and "ahead of this node's" in refused[0].value.reason
        await until(node.bridge.graph.problems.open)
        assert "records rejected since it started: 6; the latest: no JSON" in await problems(node)


async def test_a_failing_source_is_logged_once_and_so_is_its_recovery(
    mesh: LocalMesh, caplog: pytest.LogCaptureFixture
) -> None:
    log = Log(Reading(1.0))
    log.error = OSError("the cable is cut")
    async with mesh.node("hub"), mesh.node("gateway") as node:
        node.source("log", log, into=NUMBERS)
        await asyncio.sleep(10)
        (opened,) = (line for line in caplog.messages if "the cable is cut" in line)
        assert "the source log" in opened
        log.error = None
        await until(lambda: log.acknowledged and not node.bridge.graph.problems.open())
        _, cleared = (line for line in caplog.messages if "the cable is cut" in line)
        assert "cleared" in cleared and "has stopped" not in cleared


async def test_silence_outages_and_restarts_show_as_bad_quality(mesh: LocalMesh) -> None:
    log = Log(Reading(1.0, "a"), replays=False)
    async with mesh.node("hub") as hub:
        qualities = collect(hub, quality_route(NUMBERS))

        def of_a() -> list[tuple[str, str]]:
            return [(event.value.quality, event.value.reason) for event in qualities if event.key == "a"]

        async with mesh.node("gateway") as node:
            node.source("log", log, into=NUMBERS, silent_after="20s")
            await until(lambda: len(of_a()) == 2)
            assert "a is bad: it has been silent for 20 s" in await problems(node)
            log.readings += [Reading(9.0, "a", quality="uncertain", reason="drift"), Reading(2.0, "a")]
            await until(lambda: len(of_a()) == 4)
            log.error = OSError("the password sesame is wrong")
            await until(lambda: len(of_a()) == 5)
            assert "the password REDACTED is wrong" in await problems(node)
            log.error = None
            log.readings.append(Reading(3.0, "a"))
            await until(lambda: len(of_a()) == 6)
        async with mesh.node("gateway") as node:
            node.source("log", log, into=NUMBERS)
            await until(lambda: len(of_a()) == 7)
    assert [level for level, _ in of_a()] == ["good", "bad", "uncertain", "good", "bad", "good", "bad"]
    assert [of_a()[4][1], of_a()[6][1]] == [
        "OSError: the password REDACTED is wrong",
        "the source did not run",
    ]


async def test_a_device_that_connects_and_never_answers_is_a_problem_all_the_time(mesh: LocalMesh) -> None:
    class Mute(Log):
        async def read(self) -> Readings:
            async with asyncio.timeout(5):
                return await super().read()

    async with mesh.node("hub"), mesh.node("gateway") as node:
        run = node.source("press", Mute(replays=False), into=NUMBERS)
        await until(lambda: run.counters["failures"])
        while run.counters["failures"] < 3:
            assert "the source press has failed" in await problems(node)
            await asyncio.sleep(0.05)


async def test_a_setpoint_without_an_answer_ends_the_connection_and_those_behind_it_are_refused(
    mesh: LocalMesh,
) -> None:
    class Hanging(Log):
        begun: list[float] = []  # noqa: RUF012 - there is one instance

        async def write(self, key: str, value: float) -> float:
            self.begun.append(value)
            return await asyncio.Future()

    setpoint = WriteBinding.logical("gateway", "line", "setpoint", schema=Schema.float(), acknowledged=True)
    device = Hanging()
    async with mesh.node("hub"), mesh.node("gateway") as node:
        run = node.source("press", device, into=NUMBERS, setpoints=setpoint)
        await run.ready(30)
        answers = await asyncio.gather(
            *(node.request(setpoint.request, value, key="a") for value in (1.0, 2.0))
        )
        await until(lambda: len(device.opened_at) == 2)
        assert [answer.state for answer in answers] == ["taken", "refused"]
        assert (device.begun, run.counters["setpoints_unknown"]) == ([1.0], 1)


@pytest.mark.parametrize(("stalled", "clock"), [("gateway", "+20s"), ("broker", "-20s")])
async def test_a_setpoint_that_is_held_up_is_not_written_after_its_timeout(
    simulated_mesh: SimulatedMesh, stalled: str, clock: str
) -> None:
    freezer = Freezer()
    _, panel = await simulated_mesh.start(("gateway", freezer.app), "panel")
    await simulated_mesh.command("grant issue panel gateway/line/setpoint --action calls")
    simulated_mesh.set_clock("panel", clock)
    await simulated_mesh.advance("2s")
    assert (await panel.request(SETPOINT.request, 1.0, key="a")).state == "acknowledged"
    with simulated_mesh.pause(stalled), pytest.raises(TransportTimeout):
        await panel.request(SETPOINT.request, 2.0, key="a", timeout="3s")
    await simulated_mesh.advance("2s")
    assert (await panel.request(SETPOINT.request, 3.0, key="a")).state == "acknowledged"
    assert freezer.written == [("a", 1.0), ("a", 3.0)]


async def test_a_setpoint_does_not_wait_for_its_turn_longer_than_its_asker(mesh: LocalMesh) -> None:
    freezer = Freezer(takes_s=1.8)
    async with mesh.node("hub"), mesh.node("gateway") as node:
        await node.source("freezer", freezer, into=NUMBERS, setpoints=SETPOINT).ready(30)
        first = node.request(SETPOINT.request, 1.0, key="a")
        await node.request(SETPOINT.request, 2.0, key="a", timeout="1.5s")
        await first
        await node.request(SETPOINT.request, 3.0, key="a")
    assert freezer.written == [("a", 1.0), ("a", 3.0)]


async def test_a_command_sends_a_setpoint_to_the_address_of_its_binding(
    simulated_mesh: SimulatedMesh,
) -> None:
    freezer = Freezer()
    await simulated_mesh.start(("gateway", freezer.app))
    await simulated_mesh.command("grant issue operator gateway/line/setpoint --action calls")
    sent = await simulated_mesh.command("route publish gateway/line/setpoint 8 --key defrost")
    assert "acknowledged" in sent.out and freezer.written == [("defrost", 8.0)]
    reader = await simulated_mesh.start("reader")
    state = (await reader.latest(SETPOINT.state))[None].value
    assert (state.key, state.desired, state.effective) == ("defrost", 8.0, 8.0)


@pytest.mark.parametrize(
    ("command", "rows"), [("seek table --to now", [1, 3]), ("rewind table", [1, 1, 2, 3])]
)
async def test_a_command_holds_if_a_sink_restarts_before_its_next_write(
    simulated_mesh: SimulatedMesh, command: str, rows: list[float]
) -> None:
    class Failing(Table):
        fails = False

        async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
            if self.fails:
                raise ConnectionResetError
            await super().write(events, offset)

    results = route("gateway/line/results", float, retention="1d")
    table = Failing()
    node = await simulated_mesh.start("gateway")
    run = node.sink("table", table, of=results)
    await node.publish(results, 1.0)
    await until(lambda: table.rows)
    backup = list(table.rows), table.offset
    await run.close()
    await node.publish(results, 2.0)
    await simulated_mesh.advance("1s")
    await simulated_mesh.command(f"consumer {command} --yes")
    table.fails = True
    node.sink("table", table, of=results)
    await simulated_mesh.advance("2s")
    table.fails = False
    node = await simulated_mesh.restart("gateway")
    run = node.sink("table", table, of=results)
    await node.publish(results, 3.0)
    await until(lambda: 3.0 in table.rows)
    assert table.rows == rows

    await run.close()
    table.rows, table.offset = backup
    node.sink("table", table, of=results)
    await until(lambda: 3.0 in table.rows)
    assert table.rows == [1, 2, 3]


async def test_a_sink_that_is_killed_after_a_replay_does_not_repeat_it(simulated_mesh: SimulatedMesh) -> None:
    class Hanging(Table):
        async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
            await super().write(events, offset)
            if self.rows == [1, 1]:
                await asyncio.Event().wait()

    async def app(node: Node, stop: asyncio.Event) -> None:
        node.sink("table", table, of=NUMBERS)
        await stop.wait()

    table = Hanging()
    gateway = await simulated_mesh.start("gateway")
    await simulated_mesh.start(("writer", app))
    await gateway.publish(NUMBERS, 1.0)
    await until(lambda: table.rows)
    await simulated_mesh.advance("5s")
    await simulated_mesh.command("consumer rewind table --yes")
    await until(lambda: table.rows == [1, 1])
    simulated_mesh.kill("writer")
    await simulated_mesh.start(("writer", app))
    await gateway.publish(NUMBERS, 2.0)
    await until(lambda: 2.0 in table.rows)
    assert table.rows == [1, 1, 2]


async def test_the_offset_of_the_peer_makes_a_sink_exactly_once(mesh: LocalMesh) -> None:
    results = route("hub/line/results", float, retention="1d")
    table = Table()
    async with mesh.node("hub") as hub, mesh.node("gateway") as node:
        run = node.sink("table", table, of=results)
        for value in (1.0, -1.0, 2.0):
            await hub.publish(results, value)
        await until(lambda: len(table.rows) == 2)
        backup = list(table.rows), table.offset
        table.loses_answer = True
        await hub.publish(results, 3.0)
        await until(lambda: run.counters["connections"] == 2)
        await hub.publish(results, 4.0)
        await until(lambda: 4.0 in table.rows)
        assert table.rows == [1, 2, 3, 4]

        await run.close()
        table.rows, table.offset = backup
        node.sink("table", table, of=results)
        await until(lambda: 4.0 in table.rows)
        assert table.rows == [1, 2, 3, 4]
        assert await problems(node) == ""
        assert (await node.diagnostics.report()).tasks[0].gauges["dead_letters"] == 1


async def test_a_peer_that_is_down_uses_up_no_attempt_and_a_write_that_fails_does(
    simulated_mesh: SimulatedMesh,
) -> None:
    class Fragile(Table):
        is_down = False

        async def open(self, setup: Setup) -> bytes:
            if self.is_down:
                raise ConnectionRefusedError
            return await super().open(setup)

        async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
            if self.is_down or any(event.value == 13 for event in events):
                raise OSError(f"no room, says {self._secret}")
            await super().write(events, offset)

    mesh = simulated_mesh
    table = Fragile()
    node = await mesh.start("gateway")
    sink = await node.sink("table", table, of=NUMBERS, retry=Retry(0)).ready()
    table.is_down = True
    for value in (1.0, 13.0, 2.0):
        await node.publish(NUMBERS, value)
    await mesh.advance(100)
    assert "the sink table has failed, and is reconnecting" in await problems(node)
    table.is_down = False
    await mesh.until(lambda: len(table.rows) == 2, within=90)
    assert (table.rows, sink.counters["dead_letters"]) == ([1, 2], 1)
    assert "no room, says REDACTED" in (await mesh.command("consumer show table")).out


async def test_a_running_sink_continues_from_the_backup_that_its_peer_has_restored(
    simulated_mesh: SimulatedMesh,
) -> None:
    table = Table()
    node = await simulated_mesh.start("gateway")
    node.sink("table", table, of=NUMBERS)
    await node.publish(NUMBERS, 1.0, until="processed")
    backup = list(table.rows), table.offset
    await node.publish(NUMBERS, 2.0, until="processed")

    async def restore(events: Sequence[Event[float]], offset: bytes) -> None:
        del vars(table)["write"]
        table.rows, table.offset = backup
        raise ConnectionResetError

    vars(table)["write"] = restore
    await node.publish(NUMBERS, 3.0, until="processed")
    assert table.rows == [1, 2, 3]


async def test_a_dead_letter_of_a_sink_has_no_secret_and_can_be_redriven(
    simulated_mesh: SimulatedMesh,
) -> None:
    results = route("gateway/line/results", float, retention="1d")
    table = Table()
    node = await simulated_mesh.start("gateway")
    node.sink("table", table, of=results)
    for value in (-1.0, 1.0):
        await node.publish(results, value)
    await until(lambda: table.rows)
    assert "negative, says REDACTED" in (await simulated_mesh.command("consumer show table", check=False)).out
    table.lowest = -5.0
    await simulated_mesh.command("consumer redrive table")
    await until(lambda: table.rows == [1, -1])


async def test_a_redriven_event_is_written_once_although_the_node_is_killed_before_the_answer(
    simulated_mesh: SimulatedMesh,
) -> None:
    class SlowTable(Table):
        async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
            await super().write(events, offset)
            await asyncio.sleep(1)

    async def gateway(node: Node, stop: asyncio.Event) -> None:
        node.sink("table", table, of=NUMBERS, batch=1)

    mesh = simulated_mesh
    table = SlowTable()
    node = await mesh.start(gateway)
    for value in (-1.0, -2.0, 1.0):
        await node.publish(NUMBERS, value)
    await mesh.advance(3)
    table.lowest = -5.0
    await mesh.command("consumer redrive table")
    await mesh.until(lambda: -2 in table.rows)
    mesh.kill("gateway")
    await mesh.restart("gateway")
    await mesh.advance(5)
    assert table.rows == [1, -1, -2]
    assert not (await mesh.status()).problems


async def test_two_sources_of_one_route_cannot_have_the_same_tag(mesh: LocalMesh) -> None:
    class Press(Log):
        tag_keys = ("load",)

    async with mesh.node("hub"), mesh.node("gateway") as node:
        first = node.source("first", Press(), into=NUMBERS)
        node.source("elsewhere", Press(), into=COUNTS)
        with pytest.raises(WiringError, match="the source first already publishes the tag 'load'"):
            node.source("second", Press(), into=NUMBERS)
        await first.close()
        node.source("second", Press(), into=NUMBERS)


async def test_two_sources_that_turn_out_to_have_the_same_key_are_reported(mesh: LocalMesh) -> None:
    north = Log(Reading(1.0, key="load"), Reading(1.0))
    south = Log(Reading(2.0, key="speed"), Reading(2.0))
    async with mesh.node("hub"), mesh.node("gateway") as node:
        first = node.source("north", north, into=NUMBERS)
        node.source("south", south, into=NUMBERS)
        node.source("elsewhere", Log(Reading(3, key="load")), into=COUNTS)
        await until(lambda: north.acknowledged and south.acknowledged)
        await asyncio.sleep(2)
        assert "also publishes" not in await problems(node)
        south.readings.append(Reading(2.0, key="load"))
        await asyncio.sleep(2)
        assert "the source north also publishes the key 'load'" in await problems(node)
        await first.close()
        await asyncio.sleep(2)
        assert "also publishes" not in await problems(node)


async def test_what_would_lose_or_repeat_events_is_refused(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("gateway") as node:
        node.sink("taken", Table(), of=NUMBERS)
        wrong: list[tuple[str, Any, Route[Any], str]] = [
            ("log", Log(), route("gateway/line/live", float), "does not store its events"),
            ("log", Table(), NUMBERS, "is not a source"),
            ("A b", Log(), NUMBERS, "cannot be the name"),
            ("taken", Log(), NUMBERS, "a sink named taken already exists"),
        ]
        for name, source, into, error in wrong:
            with pytest.raises(WiringError, match=error):
                node.source(name, source, into=into)


def test_the_saved_ids_are_bounded_and_are_the_newest() -> None:
    values: dict[str, bytes] = {}
    for number in range(0, 100, 2):
        ids = RecentIds("", 10, filter(None, values.values()))
        assert ids.add("a", number) and ids.add("a", number + 1) and not ids.add("a", number)
        values |= ids.take_values()
    assert sum(map(bool, values.values())) == 5
    assert [ids.add("a", 90), ids.add("a", 89), ids.add("b", 99)] == [False, True, True]


async def test_the_time_of_a_clock_that_was_never_set_is_rejected(simulated_mesh: SimulatedMesh) -> None:
    times = [datetime(year, 1, 1, 0, 0, 3, tzinfo=UTC) for year in (1970, 2000)]
    log = Log(*(Reading(1.0, time=time) for time in (*times, None)))
    node = await simulated_mesh.start("gateway")
    source = node.source("log", log, into=NUMBERS)
    await simulated_mesh.advance(5)
    assert (source.counters["refused"], source.counters["published"]) == (2, 1)
    assert "behind_max" in await problems(node)


async def test_an_error_for_every_event_uses_up_no_retries(simulated_mesh: SimulatedMesh) -> None:
    class NarrowTable(Table):
        is_migrated = False

        async def open(self, setup: Setup) -> bytes:
            setup.problems.report("slow", f"{setup.reveal('sesame')} is slow", severity="warning")
            return await super().open(setup)

        async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
            if not self.is_migrated:
                raise ConfigError("the column is too narrow", fix="run: ALTER TABLE", item="table")
            await super().write(events, offset)

    simulated_mesh.allow_failures("too narrow")
    node = await simulated_mesh.start("gateway")
    node.sink("table", table := NarrowTable(), of=NUMBERS, retry=Retry(0))
    await node.publish(NUMBERS, 1.5)
    await simulated_mesh.advance(20)
    assert "has failed" in await problems(node) and "run: ALTER TABLE" in await problems(node)
    table.is_migrated = True
    await simulated_mesh.until(lambda: table.rows == [1.5])
    assert "REDACTED is slow" in await problems(node) and "has failed" not in await problems(node)


async def test_a_waiting_sink_gets_later_events_in_its_batch(simulated_mesh: SimulatedMesh) -> None:
    class WaitingTable(Table):
        async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
            if not self.rows and len(events) < 3:
                raise ConfigError("no row is accepted", item="table")
            await super().write(events, offset)

    simulated_mesh.allow_failures("no row is accepted")
    node = await simulated_mesh.start("gateway")
    sink = node.sink("table", table := WaitingTable(), of=NUMBERS, retry=Retry(0))
    for value, key in enumerate("abab"):
        await node.publish(NUMBERS, float(value), key=key)
        await simulated_mesh.advance(5)
    await simulated_mesh.until(lambda: sink.counters["written"] == 4)
    assert sorted(table.rows) == [0, 1, 2, 3]


@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize("peer", ["works", "fails", "loses its response"])
async def test_a_sink_that_stops_writes_its_batch_without_waiting_for_the_linger(
    simulated_mesh: SimulatedMesh, peer: str, failover: bool
) -> None:
    class FailingTable(Table):
        is_down = peer == "fails"

        async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
            await asyncio.sleep(1)
            if self.is_down:
                raise ConnectionResetError
            await super().write(events, offset)

    async def app(node: Node, stop: asyncio.Event) -> None:
        node.sink("table", table, of=NUMBERS, linger="5m", failover=failover)

    mesh = simulated_mesh
    table = FailingTable()
    table.loses_answer = peer == "loses its response"
    source, _ = await mesh.start("gateway", ("writer", app))
    for value in (1.0, 2.0):
        await source.publish(NUMBERS, value)
    await mesh.advance(10)
    assert not table.rows
    await mesh.stop("writer")
    assert table.rows == ([] if table.is_down else [1, 2])
    table.is_down = False
    await mesh.restart("writer")
    await mesh.advance(10)
    await mesh.stop("writer")
    assert table.rows == [1, 2]


async def test_status_explains_a_waiting_sink_and_a_skip_ends_the_wait(simulated_mesh: SimulatedMesh) -> None:
    class Failing(Table):
        async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
            if events[0].value == 13:
                raise ConfigError("500 Internal Server Error", fix=f"skip {events[0].id}", item="url")
            await super().write(events, offset)

    mesh = simulated_mesh
    mesh.allow_failures("Server Error")
    node = await mesh.start("gateway")
    sink = node.sink("table", table := Failing(), of=NUMBERS)
    event = await node.publish(NUMBERS, 13.0)
    await node.publish(NUMBERS, 2.0)
    await mesh.advance(20)
    status = (await mesh.command("status", check=False)).out
    assert "500 Internal Server Error" in status and f"skip {event.id}" in status
    await mesh.command(f"consumer skip table --event {event.id}")
    await mesh.until(lambda: table.rows == [2])
    assert sink.counters["dead_letters"] == 1


@pytest.mark.parametrize("has_times", [True, False])
async def test_what_a_source_may_repeat_after_a_failover_is_a_gap(
    simulated_mesh: SimulatedMesh, has_times: bool
) -> None:
    async def read_one(node: Node) -> list[str]:
        time_ns = SystemClock.wall_ns()
        log.readings.append(Reading(1.0, id=len(log.readings), time=time_ns if has_times else None))
        await mesh.advance(10)
        return [gap.reason for gap in (await node.history(routes[node.name], since=time_ns)).gaps]

    mesh = simulated_mesh
    log = Log()
    first, second = await mesh.start("first", "second")
    routes = {name: route(f"{name}/line/numbers", float, retention="1d") for name in ("first", "second")}
    for node in (first, second):
        node.source("log", log, into=routes[node.name], failover=True)
        await mesh.advance(10)
    assert await read_one(first) == []
    mesh.kill("first")
    await mesh.advance(30)
    repeated = await second.history(routes["second"])
    assert (repeated.values, [gap.reason for gap in repeated.gaps]) == ([1], ["repeat"])
    assert await read_one(second) == []


async def test_an_offset_that_open_saves_survives_a_kill(simulated_mesh: SimulatedMesh) -> None:
    class Saving(Log):
        async def open(self, setup: Setup) -> None:
            await super().open(setup)
            await setup.save_offset(b"7")
            is_saved.set()
            await asyncio.Future()

    is_saved = asyncio.Event()
    log = Saving()
    for _ in range(2):
        (await simulated_mesh.start("gateway")).source("log", log, into=NUMBERS)
        await is_saved.wait()
        is_saved.clear()
        simulated_mesh.kill("gateway")
    assert log.opened_at == [0, 7]


class Valves:
    """A peer that responds for each event. It denies negative values, and fails once after the value 3."""

    def __init__(self) -> None:
        self.commands: list[float] = []
        self.is_disconnected = False

    async def open(self, setup: Setup) -> None:
        self._outcomes = setup.outcomes
        self.is_disconnected = False

    async def write(self, events: Sequence[Event[float]], offset: bytes) -> None:
        assert not self.is_disconnected
        for event in events:
            self.commands.append(event.value)
            if event.value < 0:
                self._outcomes.rejected(event, "denied")
            else:
                self._outcomes.written(event)
            if event.value == 3:
                raise ConnectionResetError
        self._outcomes.raise_if_rejected(events)

    async def close(self) -> None:
        pass


async def test_a_sink_gets_no_event_again_whose_outcome_it_knows(mesh: LocalMesh) -> None:
    values = [1.0, -1.0, 2.0, 3.0, -2.0, 4.0]
    async with mesh.node("hub"), mesh.node("gateway") as node:
        await node.publish_many(NUMBERS, values)
        sink = node.sink("valves", valves := Valves(), of=NUMBERS, retry=Retry(0))
        await until(lambda: sink.counters.get("written") == 4)
        valves.is_disconnected = True
        await node.publish(NUMBERS, 5.0)
        await until(lambda: sink.counters.get("written") == 5)
        assert (valves.commands, sink.counters["rejected"], sink.counters["failures"]) == ([*values, 5], 2, 1)
