"""What a producer costs in a process of its own, where its caches are cold, and what an idle voter costs.

The floor only encrypts, signs, syncs in a thread, and publishes with nats-py. Kafka's producer is librdkafka
with idempotence, against the mock broker of that library. Neither they nor the node await an event.
"""

import asyncio
import importlib
import importlib.util
import os
import tempfile
import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import msgspec
import nats
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from nats.aio.msg import Msg

import meshfold as mf
from benchmarks.workloads.bench import Bench, Comparison, Member, Role, Usage, on_the_beat
from benchmarks.workloads.kiln import Reading, reading
from meshfold_native import SigningKey

__all__ = ("measure_device", "measure_producer")

READINGS: Final = [reading(number) for number in range(1000)]
#: A busy producer publishes the events that are due this many times a second.
TURNS_MAX: Final = 100
BLOCK_BYTES: Final = 4096


class _Sender(ABC):
    @abstractmethod
    def send(self, value: Reading) -> None:
        """Send one event, without waiting."""

    def end_turn(self) -> None:
        return

    async def run(self, hertz: int, seconds: float) -> None:
        each = max(1, hertz // TURNS_MAX)

        def turn(number: int) -> None:
            first = number * each % len(READINGS)
            for value in READINGS[first : first + each]:
                self.send(value)
            self.end_turn()

        await on_the_beat(hertz / each, seconds, turn)


class Device(Member, _Sender):
    """Publishes on a durable route."""

    async def share(self) -> None:
        self._route = mf.route(f"{self.node.name}/kiln/readings", Reading, retention="7d")
        await self.node.publish(self._route, READINGS[0])

    def send(self, value: Reading) -> None:
        self.node.publish(self._route, value, key=value.machine)


class Floor(_Sender):
    """Does what the guarantees need for each event, and handles no failure."""

    async def connect(self, url: str) -> None:
        self._client = await nats.connect(url)
        await self._client.jetstream().add_stream(name="floor", subjects=["floor"])
        self._inbox = self._client.new_inbox()
        await self._client.subscribe(self._inbox, cb=self._acknowledged)
        key = os.urandom(32)
        self._cipher = AESGCM(key)
        self._signer = SigningKey(key)
        self._log = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - it ends with the process
        self._log.write(bytes(1024 * BLOCK_BYTES))
        os.fsync(self._log.fileno())
        self._disk = ThreadPoolExecutor(1)
        self._sending: set[asyncio.Future[Any]] = set()
        self._count = 0

    async def _acknowledged(self, message: Msg) -> None:
        assert msgspec.json.decode(message.data)["seq"]

    def _write(self, entry: bytes, number: int) -> None:
        os.pwrite(self._log.fileno(), entry, number % 1024 * BLOCK_BYTES)
        getattr(os, "fdatasync", os.fsync)(self._log.fileno())

    def send(self, value: Reading) -> None:
        self._count += 1
        nonce = self._count.to_bytes(12)
        entry = self._cipher.encrypt(nonce, msgspec.json.encode([time.time_ns(), value]), None)
        entry += self._signer.sign(entry)
        loop = asyncio.get_running_loop()
        self._sending = {
            loop.run_in_executor(self._disk, self._write, entry, self._count),
            loop.create_task(self._client.publish("floor", entry, reply=self._inbox)),
        }


class Kafka(_Sender):
    """The mock broker, or the producer."""

    def serve(self) -> str:
        self._producer = importlib.import_module("confluent_kafka").Producer(
            {"test.mock.num.brokers": 1, "log_level": 0}
        )
        (broker,) = self._producer.list_topics(timeout=10).brokers.values()
        return f"{broker.host}:{broker.port}"

    def connect(self, address: str) -> None:
        self._producer = importlib.import_module("confluent_kafka").Producer(
            {"bootstrap.servers": address, "enable.idempotence": True, "log_level": 0}
        )

    def send(self, value: Reading) -> None:
        self._producer.produce("readings", msgspec.json.encode(value), value.machine)

    def end_turn(self) -> None:
        self._producer.poll(0)


def _device(bench: Bench, name: str) -> Role:
    role = bench.member(name, Device)
    role.call("share")
    return role


def _run(bench: Bench, label: str, senders: list[Role], hertz: int, warm_s: int, seconds: int) -> Usage:
    """Run the senders side by side."""

    def send(duration_s: int) -> None:
        for sender in senders:
            sender.begin("run", hertz, duration_s)
        for sender in senders:
            sender.result()

    send(warm_s)
    with bench.measuring(label) as usage:
        send(seconds)
    return usage


def measure_device(*, quick: bool) -> list[Comparison]:
    """Measure one event a second, an idle device and the voter, after the low reporting rate has begun."""
    with Bench() as bench:
        device = _device(bench, "device")
        _device(bench, "idle")
        floor = bench.role("floor", Floor)
        floor.call("connect", bench.enter_context(Bench()).plain_broker())
        usage = _run(bench, "device", [device, floor], 1, *((0, 1) if quick else (75, 60)))
    us = {name: 1e6 * used_s / usage.seconds for name, used_s in usage.processor_s.items()}
    return [
        Comparison(
            "a device with one event a second: CPU", "µs/event", us["device"], "the floor", us["floor"]
        ),
        Comparison("an idle device: CPU", "µs/s", us["idle"]),
        Comparison("their voter: CPU", "µs/s", us["hub"]),
    ]


def measure_producer(*, quick: bool) -> list[Comparison]:
    """Measure 1,000 events a second, and 10 at the low reporting rate. The peer is Kafka's producer."""
    rows: list[Comparison] = []
    with Bench() as bench:
        senders = [_device(bench, "device")]
        if importlib.util.find_spec("confluent_kafka"):
            senders.append(bench.role("kafka", Kafka))
            address = bench.role("mock broker", Kafka).call("serve")
            bench.count_traffic(int(address.rpartition(":")[2]))
            senders[-1].call("connect", address)
        for hertz, warm_s in ((1000, 3), (10, 60)):
            seconds = 1 if quick else 10
            usage = _run(bench, f"producer-{hertz}", senders, hertz, 0 if quick else warm_s, seconds)
            us = {name: 1e6 * used_s for name, used_s in usage.processor_s.items()}
            for what, unit, used in (("CPU", "µs/event", us), ("network", "B/event", usage.client_bytes)):
                ours, theirs = (used.get(name, 0) / (hertz * seconds) for name in ("device", "kafka"))
                case = f"one producer at {hertz:,}/s: {what}"
                rows.append(Comparison(case, unit, ours, "Kafka's producer", theirs))
    return rows
