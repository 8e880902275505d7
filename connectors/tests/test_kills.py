"""MQTT to a window to PostgreSQL, and rotated files to HTTP, while the gateway and each server are killed."""

import asyncio
import json
import os
import random
import shutil
import sys
import time
from collections import Counter
from pathlib import Path

import psutil
import pytest

from connectors.tests.support.http_server import HttpServer
from connectors.tests.support.real_peers import Database, Mosquitto
from meshfold_connectors.conformance.harness import Harness, until

pytestmark = pytest.mark.slow

FILE = Path(__file__).parent / "support/mqtt_to_postgres.toml"
FILES_TO_HTTP = """
[routes.rows]
address = "gateway/line-7/rows"
schema = "int"

[sources.logger]
use = "file"
into = "rows"
config = { folder = "logs", pattern = "rows.csv", format = "csv", every = "50ms", fields.value = "number" }

[sinks.erp]
use = "http"
of = "rows"
config.url = "URL"
"""
START_MS = (int(time.time()) // 60 - 30 * 24 * 60) * 60_000
#: Event time between two messages. A window has 600 of them, of 5 scales.
STEP_MS = 100


class Gateway:
    def __init__(self, bench: Harness, folder: Path, broker: Mosquitto, database: Database, url: str) -> None:
        text = FILE.read_text()
        assert len(text.splitlines()) <= 30
        (folder / "line.toml").write_text(
            text.replace(':1883"', f':{broker.port}"').replace(":5432/", f":{database.port}/")
            + FILES_TO_HTTP.replace("URL", url)
        )
        (folder / "secrets").mkdir()
        (folder / "secrets/database").write_text("sesame\n")
        assert bench.mesh.context is not None
        self._log = folder / "gateway.log"
        self._command = [
            "network",
            "run",
            str(folder / "line.toml"),
            "--node=gateway",
            f"--context={bench.mesh.context.path}",
        ]

    async def start(self) -> None:
        with self._log.open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "meshfold", *self._command, stderr=log
            )

    async def kill(self) -> None:
        assert self.process.returncode is None, self._log.read_text()
        self.process.kill()
        await self.process.wait()


class Logger:
    """Writes numbered rows, and rotates its file."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self._path = folder / "rows.csv"
        self._path.write_text("number\n")
        self.written = 0

    def write(self, count: int) -> None:
        with self._path.open("a") as file:
            file.writelines(f"{number}\n" for number in range(self.written, self.written + count))
        self.written += count

    def rotate(self, *, copies: bool) -> None:
        (shutil.copyfile if copies else os.rename)(self._path, f"{self._path}.{self.written}")
        self._path.write_text("number\n")


class Scales:
    """Sends messages, each tenth of them twice, and sums them up for each window and scale."""

    def __init__(self, broker: Mosquitto) -> None:
        self._broker = broker
        self.sent = 0
        self.counts: Counter[tuple[int, str]] = Counter()
        self.sums: Counter[tuple[int, str]] = Counter()

    async def send(self, count: int) -> None:
        messages: list[tuple[str, bytes]] = []
        for number in range(self.sent + 1, self.sent + count + 1):
            topic = f"line-7/{number % 5}/weight"
            at_ms = START_MS + number * STEP_MS
            grams = number * 7919 % 1000
            messages += [(topic, json.dumps({"id": number, "at": at_ms, "grams": grams}).encode())] * (
                1 + (number % 10 == 0)
            )
            window = at_ms // 60_000 * 60, topic
            self.counts[window] += 1
            self.sums[window] += grams
        self.sent += count
        await self._broker.publish_each(messages)

    async def close_windows(self) -> None:
        """Each scale has its own watermark, so each sends a later message."""
        message = json.dumps({"id": 0, "at": START_MS + self.sent * STEP_MS + 120_000, "grams": 0})
        await self._broker.publish_each((f"line-7/{scale}/weight", message) for scale in range(5))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("kills", "messages"),
    [pytest.param(3, 3000, marks=pytest.mark.slow), pytest.param(50, 100_000, marks=pytest.mark.peers)],
)
async def test_the_stored_counts_and_sums_are_those_that_were_sent(
    bench: Harness, broker: Mosquitto, database: Database, tmp_path: Path, kills: int, messages: int
) -> None:
    seed = int(os.environ.get("MESHFOLD_TEST_SEED") or random.randrange(10**6))
    chance = random.Random(seed)
    victims = (["gateway", "server", "database", "endpoint", "gateway"] * kills)[:kills]
    chance.shuffle(victims)
    scales = Scales(broker)
    logger = Logger(tmp_path / "logs")
    endpoint = HttpServer()
    gateway = Gateway(bench, tmp_path, broker, database, endpoint.url)

    async def stored() -> int:
        return sum(count for (count,) in await database.query("SELECT count FROM totals"))

    async def kill(victim: str, before: int) -> None:
        """Strike while events flow: soon after the next rows have arrived."""

        async def has_moved() -> bool:
            return await stored() > before

        await until(has_moved)
        sending = asyncio.ensure_future(scales.send(messages // kills // 4))
        logger.write(40)
        await asyncio.sleep(chance.uniform(0, 0.3))
        if victim == "gateway":
            await gateway.kill()
            await gateway.start()
        elif victim == "database":
            database.kill()
            await database.start()
        elif victim == "endpoint":
            endpoint.kill()
            await endpoint.start()
        else:
            assert bench.mesh.server is not None
            psutil.Process(bench.mesh.server.pid).kill()
            await asyncio.to_thread(bench.mesh.restart_server)
        logger.write(10)
        logger.rotate(copies=chance.choice((False, True)))
        await sending

    def posted() -> list[int]:
        """Return what an endpoint has that honours the idempotency key."""
        by_key = {request.headers["Idempotency-Key"]: request.body for request in list(endpoint.requests)}
        return sorted(map(int, by_key.values()))

    async def is_complete() -> bool:
        return await stored() >= messages and len(set(posted())) >= logger.written

    await asyncio.gather(broker.start(), database.start(), endpoint.start(), gateway.start())
    try:
        await until(lambda: "-gateway-scales 1 line-7" in (broker.folder / "log").read_text())
        logger.write(1)
        await until(posted)
        for victim in victims:
            before = await stored()
            await scales.send(messages // kills * 3 // 4)
            await kill(victim, before)
        await scales.close_windows()
        await until(is_complete)
    finally:
        endpoint.kill()
        await gateway.kill()
    assert posted() == list(range(logger.written)), f"MESHFOLD_TEST_SEED={seed}"
    start = "extract(epoch FROM date_trunc('minute', time))::bigint"
    rows = await database.query(f"SELECT {start}, key, count, sum FROM totals")
    expected = [(*window, count, scales.sums[window]) for window, count in scales.counts.items()]
    assert scales.sent == messages and sorted(rows) == sorted(expected), f"MESHFOLD_TEST_SEED={seed}"
