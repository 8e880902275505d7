"""The processes of the two jobs in Quix Streams, on Kafka. They run exactly once, with default options."""

import asyncio
import importlib
import importlib.util
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from benchmarks.workloads.bench import WAIT_S, Bench, Role, free_port
from benchmarks.workloads.jobs.model import LIMIT, WINDOW_MS, Case, Checker, Producer

__all__ = ("JARS_VARIABLE", "is_installed", "start")

#: Names the folder `kafka` that `tools/install_peers.sh` creates.
JARS_VARIABLE: Final = "KAFKA_JARS"


def is_installed() -> bool:
    """Return whether Quix Streams and Kafka are available."""
    return JARS_VARIABLE in os.environ and importlib.util.find_spec("quixstreams") is not None


def _module(name: str) -> Any:
    """The type checks run without these libraries."""
    return importlib.import_module(name)


class _Producer(Producer):
    async def open(self, case: Case, start_ms: int, address: str) -> None:
        self.case = case
        self.start_ms = start_ms
        self._encode = _module("orjson").dumps
        settings: dict[str, Any] = {"bootstrap.servers": address, "log_level": 0}
        admin = _module("confluent_kafka.admin")
        topics = [admin.NewTopic(name, case.partitions or 1, 1) for name in ("readings", "limits", "results")]
        client = admin.AdminClient(settings)
        for created in client.create_topics(topics, request_timeout=WAIT_S).values():
            created.result()
        settings |= {"enable.idempotence": True, "partitioner": "murmur2"}
        names = [f"m-{number}" for number in range(case.machines)]
        connect = _module("confluent_kafka").Producer
        self._first = connect(settings)
        self._devices = {name: connect(settings) for name in names if case.is_fleet}
        for device in self._devices.values():
            device.list_topics("readings", WAIT_S)
        for name in names if case.job == "join" else ():
            limit = self._encode({"machine": name, "celsius": LIMIT})
            self._first.produce("limits", limit, name, timestamp=start_ms - 1)
        await self.flush()

    def send_part(self, part: slice, rate: int) -> None:
        client = self._devices.get(self.keys[part.start], self._first)
        for reading, key, time_ms in zip(
            self.records[part], self.keys[part], self.times_ms[part], strict=True
        ):
            client.produce("readings", self._encode(reading), key, timestamp=time_ms)
        if rate:
            client.poll(0)
        else:
            client.flush(WAIT_S)

    async def flush(self) -> None:
        for client in (self._first, *self._devices.values()):
            client.flush(WAIT_S)


class _Checker(Checker):
    def open(self, case: Case, address: str) -> None:
        kafka = _module("confluent_kafka")
        # At a steady rate, waiting for the last commit would charge the peer for idle time.
        level = "read_uncommitted" if case.rate else "read_committed"
        consumer = kafka.Consumer(
            {"bootstrap.servers": address, "group.id": "check", "isolation.level": level}
        )
        consumer.assign(
            [kafka.TopicPartition("results", number, 0) for number in range(case.partitions or 1)]
        )

        async def read() -> None:
            while True:
                for message in await asyncio.to_thread(consumer.consume, 5000, 0.2):
                    if not message.error():
                        self.add(json.loads(message.value()))

        self._reading = asyncio.create_task(read())


def _work(address: str, job: str, folder: str) -> None:
    windows = _module("quixstreams.dataframe.windows")
    app = _module("quixstreams").Application(
        address,
        consumer_group="job",
        auto_offset_reset="earliest",
        processing_guarantee="exactly-once",
        state_dir=folder,
        loglevel="ERROR",
    )

    def margin(reading: dict[str, Any], limit: dict[str, Any]) -> dict[str, Any]:
        fields = {name: reading[name] for name in ("machine", "celsius")}
        return fields | {"margin": limit["celsius"] - reading["celsius"]}

    readings = app.dataframe(app.topic("readings"))
    if job == "window":
        aggregates = {"count": windows.Count(), "mean": windows.Mean("celsius")}
        results = readings.tumbling_window(WINDOW_MS).agg(**aggregates).final()
    else:
        results = readings.join_asof(app.dataframe(app.topic("limits")), on_merge=margin)
    results.to_topic(app.topic("results"))
    app.run()


def _start_kafka(bench: Bench) -> str:
    port = free_port()
    controller = free_port()
    settings = {
        "process.roles": "broker,controller",
        "node.id": 1,
        "controller.quorum.voters": f"1@127.0.0.1:{controller}",
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}",
        "log.dirs": "kafka",
        "group.initial.rebalance.delay.ms": 0,
        "offsets.topic.num.partitions": 1,
        "offsets.topic.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
    }
    (bench.folder / "kafka.properties").write_text(
        "".join(f"{name}={value}\n" for name, value in settings.items())
    )
    # With only the quick compiler, the JVM is warm after the first window, and compiles little in the second.
    java = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx512m"]
    java += ["-cp", f"{Path(os.environ[JARS_VARIABLE]).resolve()}/*"]
    prepare = [*java, "kafka.tools.StorageTool", "format", "-t", "A" * 21 + "g", "-c", "kafka.properties"]
    subprocess.run(prepare, cwd=bench.folder, check=True, capture_output=True)
    bench.program("broker", [*java, "kafka.Kafka", "kafka.properties"], port=port)
    deadline_s = time.monotonic() + WAIT_S
    while time.monotonic() < deadline_s:
        with socket.socket() as probe:
            if not probe.connect_ex(("127.0.0.1", port)):
                return f"127.0.0.1:{port}"
        time.sleep(0.2)
    raise TimeoutError("Kafka has not started")


def start(bench: Bench, case: Case, start_ms: int) -> tuple[Role, Role]:
    """Start all processes. Return the producer and the checker."""
    address = _start_kafka(bench)
    producer = bench.role("plant", _Producer)
    producer.call("open", case, start_ms, address)
    for number in range(case.workers):
        work = [
            sys.executable,
            "-Wignore",
            "-m",
            __name__,
            address,
            case.job,
            str(bench.folder / f"state-{number}"),
        ]
        bench.program(f"worker-{number}", work, folder=Path.cwd())
    checker = bench.role("checker", _Checker)
    checker.call("open", case, address)
    return producer, checker


if __name__ == "__main__":
    _work(*sys.argv[1:])
