"""Runs the fleet example through faults, and compares PostgreSQL with the batch answer.

Each station is a process behind a slow connection. The last one belongs to the linked site `island`.
`MESHFOLD_TEST_MINUTES` and `MESHFOLD_TEST_STATIONS` change the size of a run, which needs three stations.
"""

import asyncio
import contextlib
import math
import os
import random
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from connectors.tests.support.real_peers import Database
from examples.applications.fleet.batch import query
from examples.applications.fleet.devices import Loggers
from integration.example_copy import copy_with_free_ports
from integration.fleet import files, oracle
from integration.fleet.centre import Centre, NodeProcess, ProcessMesh
from integration.fleet.station import Station
from integration.jaeger import JaegerServer
from integration.machines import Machine, Server
from tools.chaos_network import Link, Speed

DURATION_S = 60 * float(os.environ.get("MESHFOLD_TEST_MINUTES", "30"))
#: 256 kbit/s, and a round trip of 300 ms.
SLOW = Speed(32_000, 0.15)
#: The mean seconds between two faults of a station, and the longest outage.
FAULT_EVERY_S = min(300, DURATION_S / 2)
OUTAGE_S_MAX = min(120, DURATION_S / 5)
#: It is longer than an outage, and than the operator needs for a repair, so no window lacks expired input.
RETENTION_S = max(330, DURATION_S / 3)
#: The voters remove an event up to 30 s and a 32nd of the retention late, and a command takes some seconds.
EXPIRY_DELAY_S = int(45 + RETENTION_S / 32)
#: The seconds of readings that are only on a disk when it is lost.
UNSENT_S = 15
#: Warnings about recent events stay for ten minutes.
WAIT_S = 720
POLL_S = 5
READING_EVERY_S = 1


def log(text: str) -> None:
    sys.stdout.write(f"{time.strftime('%X')} {text}\n")
    sys.stdout.flush()


async def until_empty(what: str, find: Callable[[], Any]) -> None:
    """Wait until a blocking function finds nothing."""
    deadline = time.monotonic() + WAIT_S
    while found := await asyncio.to_thread(find):
        assert time.monotonic() < deadline, f"{what}: {found}"
        log(f"{what}: {str(found)[:600]}")
        await asyncio.sleep(POLL_S)


def _next_window_s() -> int:
    return int(time.time()) // 10 * 10 + 10


def _findings(mesh: Centre) -> list[str]:
    status = mesh.ask("status")
    return status["problems"] + status["warnings"] if status else ["status has failed"]


def _stored_events(mesh: Centre, route: str) -> int:
    stored = mesh.ask("route", "show", route).get("stored")
    return stored["events"] if stored else 0


async def rehearse(centre: Centre, folder: Path, stations: int) -> None:
    """Raise `AssertionError` unless the fleet keeps its guarantees."""
    async with contextlib.AsyncExitStack() as proxies:
        with contextlib.ExitStack() as processes:
            fleet = _Fleet(centre, folder, processes, proxies)
            await fleet.start(int(os.environ.get("MESHFOLD_TEST_STATIONS", stations)))
            async with asyncio.TaskGroup() as tasks:
                logging = tasks.create_task(fleet.log_readings())
                await fleet.inject_faults()
                await fleet.check_revision()
                corrected = await fleet.delay_the_island()
                await fleet.check_status()
                logging.cancel()
            await fleet.check_rows()
            await asyncio.to_thread(fleet.check_trace, corrected)


class _Fleet:
    def __init__(
        self,
        centre: Centre,
        folder: Path,
        processes: contextlib.ExitStack,
        proxies: contextlib.AsyncExitStack,
    ) -> None:
        self._centre = centre
        self._folder = folder
        self._processes = processes
        self._proxies = proxies
        self._island = ProcessMesh(folder / "island", processes)
        self._files: dict[Centre, Path] = {centre: folder / "files", self._island: folder / "island-files"}
        self._jaeger = processes.enter_context(JaegerServer(folder))
        # PostgreSQL runs as another user, who cannot enter the folder of the test.
        data = Path(processes.enter_context(tempfile.TemporaryDirectory()))
        data.chmod(0o755)
        self._database = Database(data)
        self._stations: list[Station] = []
        self._gaps: list[oracle.LostReadings] = []
        #: the cents for a litre, by the second from which they apply
        self._tariffs: dict[int, int] = {}
        self._tariff_file = folder / "office" / "tariffs" / "tariffs.csv"

    async def _proxy(self, link: Link, host: str = "127.0.0.1") -> Link:
        await link.listen(host)
        self._proxies.push_async_callback(link.close)
        return link

    async def _for_the_centre(self, url: str) -> str:
        """Return the address at which the centre reaches a server on loopback."""
        port = int(url.rpartition(":")[2].partition("/")[0])
        return (await self._proxy(Link(lambda: port), self._centre.test_host)).address

    def _machine(self, name: str) -> Machine:
        machine = Machine(self._folder / name)
        self._processes.callback(machine.stop)
        return machine

    def _query(self, sql: str) -> list[tuple[Any, ...]]:
        return query(sql, self._database.url)

    async def start(self, stations: int) -> None:
        folder = self._files[self._centre]
        copy_with_free_ports(files.EXAMPLE, folder)
        self._machine("pumps").start(sys.executable, str(folder / "devices.py"))
        self._processes.callback(self._database.kill)
        await self._database.start()
        database = await self._for_the_centre(self._database.url)
        files.write_recorder(folder, database)
        files.add_billing(folder, database)
        files.set_retention(folder, RETENTION_S)
        relay = Server(self._folder / "relay-server")
        self._processes.callback(relay.kill)
        self._link = await self._proxy(Link(lambda: int(relay.url.rpartition(":")[2]), speed=SLOW))
        relay_url = f"nats://{await self._for_the_centre(relay.url)}"
        files.add_the_island(folder, self._files[self._island], relay_url, self._link.url)
        otlp_url = f"http://{await self._for_the_centre(self._jaeger.otlp_url)}"
        await asyncio.to_thread(self._start_sites, database, otlp_url)
        await self._start_office()
        await self._start_stations(stations)
        await until_empty("the island has no tariff", self._island_lacks_tariffs)
        self._loggers.start()
        self._started = time.monotonic()
        for station in self._stations:
            station.write_log()
        sql = "SELECT FROM rollups UNION ALL SELECT FROM costs"
        await until_empty("missing first rows", lambda: 2 * stations - len(self._query(sql)))

    def _start_sites(self, database: str, otlp_url: str) -> None:
        for mesh, folder in self._files.items():
            mesh.apply(folder)
        token = self._folder / "link.token"
        token.touch(0o600)
        token.write_text(self._centre.link_token("island"))
        self._island.meshfold("link", "join", "--token-file", str(token))
        self._island.start("link-1", {})
        environ = {"PYTHONPATH": str(self._files[self._island])}
        self._island.start("centre-1", environ, "--app", "linked_centre:island")
        self._centre.start_workers(self._files[self._centre], otlp_url)

    async def _start_office(self) -> None:
        office = self._machine("office")
        host, port = self._centre.broker
        office.environ["NATS_URL"] = f"nats://{host}:{port}"
        (office.folder / "office.toml").write_text(files.OFFICE)
        self._tariff_file.parent.mkdir()
        self._tariff_file.write_text("since,cents\n")
        self._set_tariff(_next_window_s() - 3600, 2)
        await asyncio.to_thread(NodeProcess.joining, self._centre, office, "--app", "office.toml")

    def _set_tariff(self, since_s: int, cents: int) -> None:
        self._tariffs[since_s] = cents
        files.append(self._tariff_file, f"{since_s},{cents}\n")

    async def _start_stations(self, count: int) -> None:
        machines = [self._machine(f"station-{number}") for number in range(1, count + 1)]
        self._loggers = Loggers([self._folder / "measured" / machine.folder.name for machine in machines])
        host, port = self._centre.broker
        for machine, measured in zip(machines, self._loggers.files, strict=True):
            mesh = self._island if machine is machines[-1] else self._centre
            if mesh is self._island:
                link = self._link
                machine.environ["NATS_URL"] = self._island.url
                machine.environ["OTEL_EXPORTER_OTLP_ENDPOINT"] = self._jaeger.otlp_url
            else:
                link = await self._proxy(Link(lambda: port, host, SLOW))
                machine.environ["NATS_URL"] = link.url
            shutil.copy(self._files[mesh] / "station.toml", machine.folder)
            self._stations.append(Station(machine, link, measured))
            await asyncio.to_thread(self._stations[-1].join, mesh)

    async def log_readings(self) -> None:
        while True:
            self._loggers.write_until_now()
            for station in self._stations:
                station.write_log()
            await asyncio.sleep(READING_EVERY_S)

    def _island_lacks_tariffs(self) -> bool:
        try:
            return not _stored_events(self._island, "office/flow/tariffs@water")
        except AssertionError:  # the command fails until the link has declared the route
            return True

    async def inject_faults(self) -> None:
        begun = time.monotonic()
        operations = (
            self._kill_the_alarm,
            self._roll_out,
            self._wait_for_expiry,
            self._restore_a_gateway,
            self._replace_a_gateway,
            self._upgrade,
            self._correct_a_tariff,
            self._kill_the_alarm,
        )
        async with asyncio.TaskGroup() as tasks:
            for station in self._stations:
                tasks.create_task(self._disturb(station, begun + DURATION_S))
            for number, operation in enumerate(operations, 1):
                await asyncio.sleep(begun + number * DURATION_S / (len(operations) + 1) - time.monotonic())
                log(operation.__name__.replace("_", " ").strip())
                await operation()
            await asyncio.sleep(begun + DURATION_S - time.monotonic())

    async def _disturb(self, station: Station, end: float) -> None:
        dice = random.Random(station.name)
        while time.monotonic() + (pause_s := dice.uniform(0, 2 * FAULT_EVERY_S)) < end:
            await asyncio.sleep(pause_s)
            fault = dice.choice(("reset", "silence", "kill", "kill while offline"))
            outage_s = min(dice.uniform(1, OUTAGE_S_MAX), end - time.monotonic())
            async with station.lock:
                log(f"{station.name}: {fault} for {outage_s:.0f} s")
                with (
                    contextlib.nullcontext()
                    if fault == "kill"
                    else station.link.cut(silently=fault != "reset")
                ):
                    if "kill" in fault:
                        station.node.kill()
                    await asyncio.sleep(outage_s / 2)
                    if "kill" in fault:
                        station.node.start()
                    await asyncio.sleep(outage_s / 2)

    async def _kill_the_alarm(self) -> None:
        rows = (await asyncio.to_thread(self._centre.ask, "consumer", "ls"))["consumers"]
        await asyncio.to_thread(
            self._centre.kill, next(row["node"] for row in rows if row["name"] == "alarms")
        )

    async def _roll_out(self) -> None:
        for mesh, folder in self._files.items():
            files.add_a_field(folder)
            await asyncio.to_thread(mesh.apply, folder)

    async def _upgrade(self) -> None:
        await asyncio.to_thread(self._centre.upgrade)

    async def _wait_for_expiry(self) -> None:
        """Wait until the stores of both sites have fewer events than PostgreSQL has got from them."""
        last = self._stations[-1].name
        routes = [
            (self._centre, "station-1/flow/rollups", "rollups WHERE device = 'station-1'"),
            (self._centre, "station-2/flow/rollups", "rollups WHERE device = 'station-2'"),
            (self._centre, "fleet/flow/costs", f"costs WHERE key <> '{last}'"),
            (self._centre, "fleet/flow/costs@island", f"costs WHERE key = '{last}'"),
            (self._island, f"{last}/flow/rollups", f"rollups WHERE device = '{last}/island'"),
        ]

        def has_all_events(mesh: Centre, route: str, rows: str) -> bool:
            # The voters may not have counted the newest events yet.
            written = len(self._query(f"SELECT FROM {rows} AND time < now() - interval '10s'"))
            return not 0 < _stored_events(mesh, route) < written

        await asyncio.sleep(self._started + 1.1 * RETENTION_S - time.monotonic())
        async with asyncio.TaskGroup() as tasks:
            for mesh, route, rows in routes:
                find = partial(has_all_events, mesh, route, rows)
                tasks.create_task(until_empty(f"nothing of {route} has expired", find))

    async def _wait_for_row(self, table: str, end_s: int, where: str) -> None:
        sql = f"SELECT FROM {table} WHERE time > to_timestamp({end_s - 1}) AND {where}"
        await until_empty(f"{table} lacks a row at {end_s} with {where}", lambda: not self._query(sql))

    async def _restore_a_gateway(self) -> None:
        """Return to an image of the state directory. The logger keeps its file, so there is no gap."""
        station = self._stations[0]
        image = self._folder / "image"
        async with station.lock:
            station.node.kill()
            shutil.copytree(station.state, image)
            station.node.start()
            await self._wait_for_row("rollups", _next_window_s() + 10, f"device = '{station.name}'")
            with station.link.cut(silently=True):
                await asyncio.sleep(UNSENT_S)
                station.node.kill()
            shutil.rmtree(station.state)
            shutil.copytree(image, station.state)
            station.node.start()
            await self._wait_for_row("rollups", _next_window_s(), f"device = '{station.name}'")

    async def _replace_a_gateway(self) -> None:
        """Lose a machine together with its log, while the meter goes on measuring."""
        station = self._stations[1]
        async with station.lock:
            # Holding the log back determines the last upload, and so the start of the gap.
            lost_s = _next_window_s()
            station.last_s = lost_s
            await self._wait_for_row("rollups", lost_s, f"device = '{station.name}'")
            with station.link.cut(silently=True):
                station.last_s = math.inf
                await asyncio.sleep(UNSENT_S)
                station.node.kill()
            await asyncio.to_thread(self._centre.meshfold, "node", "retire", station.name)
            # The new log begins inside a window, and whole windows pass without a gateway.
            first_s = _next_window_s() + 22
            station.empty_log(first_s)
            self._gaps.append(oracle.LostReadings(station.name, range(lost_s, first_s)))
            log(str(self._gaps[-1]))
            await asyncio.sleep(first_s - time.time())
            await asyncio.to_thread(station.join, self._centre)
            await self._wait_for_row("rollups", _next_window_s(), f"device = '{station.name}'")
        await self._wait_for_row("revenue", _next_window_s(), "NOT provisional")
        await until_empty("status names no loss", lambda: not self._follow_status())
        await until_empty("status names a further loss", self._follow_status)

    def _follow_status(self) -> bool:
        """Run the rewinds that `status` suggests, or else accept a loss. Return False if nothing is left.

        Totals that were final before a new gateway has joined get their taint from such a rewind.
        """
        centre = self._centre
        if "rewind" in centre.meshfold("consumer", "ls") or self._run_suggested_rewinds(centre):
            return True
        findings = "\n".join(_findings(centre))
        log(findings)
        for command in re.findall(r"`meshfold (\w+ accept-loss[^`]*)`", findings)[:1]:
            log(f"{command}: {centre.meshfold(*command.split(), '--yes')}")
        return "has gaps" in findings

    async def _correct_a_tariff(self) -> None:
        """Bill both sites at a wrong price, and correct it while the link is down."""
        station = self._stations[-1]
        async with station.lock:
            since_s = _next_window_s()
            self._set_tariff(since_s, 3000)
            for site in ("=", "<>"):
                await self._wait_for_row(
                    "costs", since_s + 20, f"key {site} '{station.name}' AND value > 10000"
                )
            with station.link.cut(silently=False):
                self._set_tariff(since_s, 3)
                await self._rewind(self._centre, "costs")
        await self._wait_for_rewinds()
        await self._rewind(self._island, "costs")
        await until_empty("wrong costs", lambda: len(self._query("SELECT FROM costs WHERE value > 10000")))
        await self._rewind(self._centre, "revenue")

    async def _wait_for_rewinds(self) -> None:
        """A consumer of the centre accepts the next command only when it has applied the last."""
        await until_empty("rewinds", lambda: re.findall("rewind", self._centre.meshfold("consumer", "ls")))

    async def _rewind(self, mesh: Centre, consumer: str) -> None:
        """Wait until `status` suggests a rewind of a consumer, and run all that it suggests."""

        what = f"status suggests no rewind of {consumer}"
        await until_empty(what, lambda: not self._run_suggested_rewinds(mesh, consumer))

    def _run_suggested_rewinds(self, mesh: Centre, consumer: str | None = None) -> bool:
        """Return False, and run none, unless there is one for the consumer, or for any."""
        findings = "\n".join(_findings(mesh))
        commands = sorted(set(re.findall(r"`meshfold (consumer rewind [^`]+)`", findings)))
        if not any(consumer in (None, command.split()[2]) for command in commands):
            return False
        log(findings)
        for command in commands:
            log(f"{command}: {mesh.meshfold(*command.split(), '--yes')}")
            if command.split()[2] == "alarms":
                self._add_expired_alarm_states()
        return True

    def _add_expired_alarm_states(self) -> None:
        """After a rewind, the oldest retained roll-up of a station has no predecessor to compare with."""
        oldest_s = int(time.time() - RETENTION_S)
        seconds = range(oldest_s - EXPIRY_DELAY_S, oldest_s + 10)
        self._gaps += [oracle.LostReadings(station.name, seconds, ("alarms",)) for station in self._stations]

    async def check_revision(self) -> None:
        recent = f"time > to_timestamp({time.time()})"
        sql = f"SELECT DISTINCT device FROM rollups WHERE highest >= lowest AND {recent}"
        await until_empty(
            "stations without the new field", lambda: len(self._stations) - len(self._query(sql))
        )

    async def delay_the_island(self) -> str:
        """Cut only the link, and return the condition for the totals that have lacked the island."""
        begun = f"time > to_timestamp({time.time() - 10})"
        with self._link.cut(silently=False):
            sql = f"SELECT result_id FROM totals WHERE provisional AND {begun}"
            await until_empty("too few provisional totals", lambda: len(self._query(sql)) < 2)
            ids = ", ".join(f"'{result}'" for (result,) in await asyncio.to_thread(self._query, sql))
        return f"result_id IN ({ids})"

    async def check_rows(self) -> None:
        answer = oracle.expected_rows(self._loggers.files, self._tariffs)
        url = self._database.url

        def differences() -> list[str]:
            return [
                f"{len(rows)} {table} are {error}: {rows[:6]}"
                for table, expected in answer.items()
                for error, rows in oracle.differences(
                    table, expected, *oracle.stored_rows(url, table), self._gaps
                )
            ]

        await until_empty(f"differences from DuckDB, with {self._gaps}", differences)
        assert any(is_low for *_, is_low in answer["alarms"])
        for table in answer:
            unmarked, marked = await asyncio.to_thread(oracle.stored_rows, url, table)
            log(f"{table}: {len(unmarked)} rows as in DuckDB, and {len(marked)} marked")
            assert marked or table == "alarms"

    async def check_status(self) -> None:
        def unexpected() -> list[str]:
            findings = [finding for mesh in self._files for finding in _findings(mesh)]
            # A rewind can begin between an expired entry and the copy that a restarted station has sent.
            findings = [
                text for text in findings if "costs/main: its results depend on the order" not in text
            ]
            # The warning about a restore stays for a week.
            if len(findings) == 1 and findings[0].startswith("station-1 was restored from an older image"):
                return []
            return findings or ["the restore is not reported"]

        await until_empty("status", unexpected)
        for station in self._stations:
            assert "Traceback" not in station.machine.logs(), station.machine.logs()

    def check_trace(self, corrected: str) -> None:
        """The span that writes a corrected total descends from a reading of the island."""
        ids = [event for (event,) in self._query(f"SELECT event_id FROM totals WHERE {corrected}")]
        recorder = next(name for name in self._jaeger.services() if "recorder" in name)

        def chain() -> list[str]:
            for event in ids:
                for trace in self._jaeger.find(recorder, meshfold_event_id=event):
                    spans = {span.span: span for span in trace}
                    path = [span for span in trace if span.name == "handle fleet/flow/totals"][-1:]
                    while path and path[-1].parents and path[-1].parents[0][1] in spans:
                        path.append(spans[path[-1].parents[0][1]])
                    if path and path[-1].name == f"publish station-{len(self._stations)}/flow/readings":
                        return [f"{span.instance}: {span.name}" for span in reversed(path)]
            return []

        log(" -> ".join(self._jaeger.wait(chain, "the trace of a corrected total")))
