"""Runs the fleet example through faults, and compares PostgreSQL with the batch answer.

Each station is a process behind a slow connection. The last one belongs to the linked site `island`.
`MESHFOLD_TEST_MINUTES` and `MESHFOLD_TEST_STATIONS` change the size of a run.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from connectors.tests.support.real_peers import Database
from examples.applications.fleet.batch import batch_answer, final_rows, query
from examples.applications.fleet.devices import Loggers
from integration.example_copy import copy_with_free_ports
from integration.fleet import files
from integration.fleet.centre import Centre, NodeProcess, ProcessMesh
from integration.jaeger import JaegerServer
from integration.machines import Machine, Server
from tools.chaos_network import Link, Speed

DURATION_S = 60 * float(os.environ.get("MESHFOLD_TEST_MINUTES", "30"))
#: 256 kbit/s, and a round trip of 300 ms.
SLOW = Speed(32_000, 0.15)
#: The mean seconds between two faults of a station, and the longest outage.
FAULT_EVERY_S = min(300, DURATION_S / 2)
OUTAGE_S_MAX = min(120, DURATION_S / 5)
#: Warnings about recent events stay for ten minutes.
WAIT_S = 720
POLL_S = 10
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
        #: each with the connection that can fail, which for the last one is that of the link
        self._stations: dict[NodeProcess, Link] = {}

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
        relay = Server(self._folder / "relay-server")
        self._processes.callback(relay.kill)
        self._link = await self._proxy(Link(lambda: int(relay.url.rpartition(":")[2]), speed=SLOW))
        relay_url = f"nats://{await self._for_the_centre(relay.url)}"
        files.add_the_island(folder, self._files[self._island], relay_url, self._link.url)
        otlp_url = f"http://{await self._for_the_centre(self._jaeger.otlp_url)}"
        await asyncio.to_thread(self._start_sites, database, otlp_url)
        await self._start_stations(stations)
        self._loggers.start()
        await until_empty(
            "stations without a row", lambda: stations - len(self._query("SELECT FROM rollups"))
        )

    def _start_sites(self, database: str, otlp_url: str) -> None:
        for mesh, folder in self._files.items():
            mesh.apply(folder)
        token = self._folder / "link.token"
        token.touch(0o600)
        token.write_text(self._centre.link_token("island"))
        self._island.meshfold("link", "join", "--token-file", str(token))
        self._island.start("link-1", {})
        self._centre.start_workers(self._files[self._centre], database, otlp_url)

    async def _start_stations(self, count: int) -> None:
        machines = [self._machine(f"station-{number}") for number in range(1, count + 1)]
        self._loggers = Loggers([machine.folder for machine in machines])
        host, port = self._centre.broker
        for machine in machines:
            mesh = self._island if machine is machines[-1] else self._centre
            if mesh is self._island:
                link = self._link
                machine.environ["NATS_URL"] = self._island.url
                machine.environ["OTEL_EXPORTER_OTLP_ENDPOINT"] = self._jaeger.otlp_url
            else:
                link = await self._proxy(Link(lambda: port, host, SLOW))
                machine.environ["NATS_URL"] = link.url
            shutil.copy(self._files[mesh] / "station.toml", machine.folder)
            options = ("--app", "gateway", "--config", "station.toml")
            self._stations[await asyncio.to_thread(NodeProcess.joining, mesh, machine, *options)] = link

    async def log_readings(self) -> None:
        while True:
            self._loggers.write_until_now()
            await asyncio.sleep(READING_EVERY_S)

    async def inject_faults(self) -> None:
        begun = time.monotonic()
        operations = (self._kill_the_alarm, self._roll_out, self._centre.upgrade, self._kill_the_alarm)
        async with asyncio.TaskGroup() as tasks:
            for station, link in self._stations.items():
                tasks.create_task(self._disturb(station, link, begun + DURATION_S))
            for number, operation in enumerate(operations, 1):
                await asyncio.sleep(begun + number * DURATION_S / (len(operations) + 1) - time.monotonic())
                log(operation.__name__.replace("_", " ").strip())
                await asyncio.to_thread(operation)
            await asyncio.sleep(begun + DURATION_S - time.monotonic())

    async def _disturb(self, station: NodeProcess, link: Link, end: float) -> None:
        name = station.machine.folder.name
        dice = random.Random(name)
        while time.monotonic() + (pause_s := dice.uniform(0, 2 * FAULT_EVERY_S)) < end:
            await asyncio.sleep(pause_s)
            fault = dice.choice(("reset", "silence", "kill", "kill while offline"))
            outage_s = min(dice.uniform(1, OUTAGE_S_MAX), end - time.monotonic())
            log(f"{name}: {fault} for {outage_s:.0f} s")
            with contextlib.nullcontext() if fault == "kill" else link.cut(silently=fault != "reset"):
                if "kill" in fault:
                    station.kill()
                await asyncio.sleep(outage_s / 2)
                if "kill" in fault:
                    station.start()
                await asyncio.sleep(outage_s / 2)

    def _kill_the_alarm(self) -> None:
        rows = self._centre.ask("consumer", "ls")["consumers"]
        self._centre.kill(next(row["node"] for row in rows if row["name"] == "alarms"))

    def _roll_out(self) -> None:
        for mesh, folder in self._files.items():
            files.add_a_field(folder)
            mesh.apply(folder)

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
        answer = batch_answer(self._loggers.files)

        def differences() -> list[str]:
            return [
                f"{table} has {len(rows)} of {len(answer[table])} rows; these differ:"
                f" {sorted(set(rows) ^ set(answer[table]))[:6]}"
                for table, rows in final_rows(self._database.url).items()
                if rows != answer[table]
            ]

        await until_empty("differences from DuckDB", differences)
        assert any(is_low for *_, is_low in answer["alarms"])
        log(f"as in DuckDB: { {table: len(rows) for table, rows in answer.items()} }")

    async def check_status(self) -> None:
        def findings() -> list[Any]:
            statuses = [mesh.ask("status") for mesh in self._files]
            return [finding for status in statuses for finding in status["problems"] + status["warnings"]]

        await until_empty("status", findings)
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
