"""CPU time for each message from MQTT to PostgreSQL:
a gateway file beside a script on the same two libraries.

    python -m benchmarks.gateway [--messages N] [--rate PER_SECOND] [--json]

It needs mosquitto and PostgreSQL, and uses the servers of the connectors' tests. Each path gets the same
messages. The time counts from the first message until the database has the last row, so starting is left out.
"""

import argparse
import asyncio
import contextlib
import importlib
import json
import os
import sys
import tempfile
import time
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any, Final

import psutil
from paho.mqtt import client as paho
from paho.mqtt.enums import CallbackAPIVersion

from benchmarks.reference import SYNC_INTERVAL
from benchmarks.release_build import require_release_build
from meshfold.mesh import LocalMesh

SUPPORT: Final = Path(__file__).parents[1] / "connectors/tests/support"
WARM_UP: Final = 500
SCALES: Final = 5
#: The file without its window: a row for each message, as the script writes.
ROWS: Final = """format = "meshfold-network/1"
name = "line-7"
routes.weights = { address = "gateway/line-7/weights", schema = "float" }
[sources.scales]
use = "mqtt"
into = "weights"
config.url = "mqtt://127.0.0.1:1883"
config.topics = ["line-7/+/weight"]
behind_max = false
config.fields = { value = "grams", id = "id", time = "at", time_unit = "ms" }
[sinks.history]
use = "postgres"
of = "weights"
config = { url = "postgresql://plant@127.0.0.1:5432/postgres", table = "weights" }
"""


async def _script(broker_port: int, database_url: str) -> None:
    """What a careful person writes: acknowledge a message when its row is committed."""
    import asyncpg

    database = await asyncpg.connect(database_url, ssl=False)
    await database.execute(
        "CREATE TABLE weights (time timestamptz, key text, id bigint, value float8, PRIMARY KEY (key, id))"
    )
    loop = asyncio.get_running_loop()
    messages: asyncio.Queue[paho.MQTTMessage] = asyncio.Queue()
    client = paho.Client(CallbackAPIVersion.VERSION2, "script", protocol=paho.MQTTv5, manual_ack=True)

    def on_message(_: object, data: object, message: paho.MQTTMessage) -> None:
        loop.call_soon_threadsafe(messages.put_nowait, message)

    client.on_message = on_message
    client.connect("127.0.0.1", broker_port)
    client.subscribe("line-7/+/weight", 1)
    client.loop_start()
    insert = "INSERT INTO weights VALUES (to_timestamp($1), $2, $3, $4) ON CONFLICT DO NOTHING"
    while True:
        message = await messages.get()
        fields = json.loads(message.payload)
        await database.execute(insert, fields["at"] / 1000, message.topic, fields["id"], fields["grams"])
        client.ack(message.mid, message.qos)


@contextlib.asynccontextmanager
async def _process(*arguments: str) -> AsyncGenerator[int]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", *arguments, stderr=asyncio.subprocess.DEVNULL
    )
    try:
        yield process.pid
    finally:
        process.kill()
        await process.wait()


def _seconds(pid: int) -> float:
    first = psutil.Process(pid)
    return sum(sum(process.cpu_times()[:2]) for process in (first, *first.children()))


def _send(port: int, numbers: range, rate: int) -> None:
    """Send at an even pace.

    Each message is 100 ms of event time after the one before, and a last one closes the windows.
    """
    client = paho.Client(CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
    client.max_inflight_messages = 1000
    client.connect("127.0.0.1", port)
    client.loop_start()
    began_s = time.monotonic()
    for place, number in enumerate(numbers):
        time.sleep(max(0.0, began_s + place / rate - time.monotonic()))
        at_ms = 1_600_000_000_000 + 100 * number + (60_000 if number == numbers[-1] else 0)
        payload = json.dumps({"id": number, "at": at_ms, "grams": number % 1000})
        sent = client.publish(f"line-7/{number % SCALES}/weight", payload, 1)
    sent.wait_for_publish()
    client.disconnect()
    client.loop_stop()


async def _start_path(
    path: str, stack: contextlib.AsyncExitStack, folder: Path, broker: Any, database: Any
) -> dict[str, int]:
    """Return the processes of a path by name."""
    if path == "script":
        return {
            "client": await stack.enter_async_context(
                _process("benchmarks.gateway", f"--script={broker.port} {database.url}")
            )
        }
    text = ROWS if path == "rows" else (SUPPORT / "mqtt_to_postgres.toml").read_text()
    (folder / "line.toml").write_text(
        text.replace(':1883"', f':{broker.port}"').replace(":5432/", f":{database.port}/")
    )
    (folder / "secrets").mkdir()
    (folder / "secrets/database").write_text("unused")
    os.environ["MESHFOLD_CONTEXTS"] = str(folder / "contexts")
    mesh = stack.enter_context(LocalMesh(folder / "mesh", sync_interval=SYNC_INTERVAL))
    assert mesh.server is not None
    run = (
        "network",
        "run",
        str(folder / "line.toml"),
        "--node=gateway",
    )
    return {
        "voter": await stack.enter_async_context(
            _process("meshfold", "node", "run", "--name=hub", f"--state-dir={mesh.state_dir}")
        ),
        "client": await stack.enter_async_context(_process("meshfold", *run)),
        "nats": mesh.server.pid,
    }


async def _measure(path: str, messages: int, rate: int) -> dict[str, float]:
    """Return the microseconds for each message, by process."""
    peers = importlib.import_module("connectors.tests.support.real_peers")
    async with contextlib.AsyncExitStack() as stack:
        broker = stack.enter_context(contextlib.contextmanager(peers.Mosquitto.fixture)())
        database = stack.enter_context(contextlib.contextmanager(peers.Database.fixture)())
        await asyncio.gather(broker.start(), database.start())
        pids = await _start_path(
            path, stack, Path(stack.enter_context(tempfile.TemporaryDirectory())), broker, database
        )
        pids["database"] = database.pid
        watcher = await peers.asyncpg.connect(database.url, ssl=False)
        stack.push_async_callback(watcher.close)

        async def deliver(numbers: range, total: int) -> None:
            await asyncio.to_thread(_send, broker.port, numbers, rate)
            query = "SELECT sum(count) FROM totals" if path == "window" else "SELECT count(*) FROM weights"
            async with asyncio.timeout(300):
                while (await watcher.fetchval(query) or 0) < total - 1:  # noqa: ASYNC110 - another process writes
                    await asyncio.sleep(0.25)

        while "line-7" not in (broker.folder / "log").read_text():  # noqa: ASYNC110 - another process subscribes
            await asyncio.sleep(0.25)
        await asyncio.sleep(3)
        await deliver(range(WARM_UP), WARM_UP)
        before = {name: _seconds(pid) for name, pid in pids.items()}
        await deliver(range(3 * WARM_UP, 3 * WARM_UP + messages), WARM_UP + messages)
        spent = {name: (_seconds(pid) - before[name]) * 1e6 / messages for name, pid in pids.items()}
    return {name: round(micros, 1) for name, micros in (spent | {"all": sum(spent.values())}).items()}


def main() -> None:
    """Print a line for each path."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--rate", type=int, default=1000)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--script", help=argparse.SUPPRESS)
    options = parser.parse_args()
    require_release_build()
    if options.script:
        port, url = options.script.split()
        return asyncio.run(_script(int(port), url))
    for path in ("script", "window", "rows"):
        measurements = asyncio.run(_measure(path, options.messages, options.rate))
        words = ", ".join(f"{name} {micros:g}" for name, micros in measurements.items())
        line = (
            json.dumps({"path": path, "microseconds": measurements})
            if options.json
            else f"{path}: {words} µs"
        )
        sys.stdout.write(f"{line}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
