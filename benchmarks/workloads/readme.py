"""The program of the README with 100 keys: `publish`, a rolling mean, and a handler.

The peer does the same with nats-py and JetStream, without encryption, outbox or saved windows. Because it
writes nothing itself, disk writes are compared with a script that syncs each event and each batch of results.
"""

import asyncio
import itertools
import json
import os
import sys
import time
from abc import ABC, abstractmethod
from collections import defaultdict, deque
from pathlib import Path
from typing import Any, Final, NamedTuple

import nats
from nats.aio.msg import Msg

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, Role, Usage, on_the_beat
from benchmarks.workloads.kiln import KEYS, Reading, reading

__all__ = ("measure", "measure_idle")

READINGS: Final = mf.route("kiln/thermal/readings", Reading, retention="7d")
MEANS: Final = mf.route("office/thermal/mean", float, retention="30d")
BLOCK_BYTES: Final = 4096
JOURNAL_BLOCKS: Final = 256


class _Load(NamedTuple):
    name: str
    #: 0 awaits each event in one loop
    hertz: int
    events: int


#: The slowest lasts a minute, so that it includes all periodic traffic.
LOADS: Final = (_Load("100/s", 100, 1500), _Load("1/s", 1, 60), _Load("one loop", 0, 3000))


class _Producer(ABC):
    def __init__(self) -> None:
        self._readings = map(reading, itertools.count())

    @abstractmethod
    async def publish(self, value: Reading) -> None:
        """Publish one reading."""

    async def run(self, hertz: int, events: int) -> None:
        if not hertz:
            for value in itertools.islice(self._readings, events):
                await self.publish(value)
            return
        async with asyncio.TaskGroup() as group:

            def start(_: int) -> None:
                group.create_task(self.publish(next(self._readings)))

            await on_the_beat(hertz, events / hertz, start)


class _Results:
    def __init__(self) -> None:
        self._results = asyncio.Semaphore(0)

    async def expect(self, count: int) -> None:
        for _ in range(count):
            await self._results.acquire()


class Kiln(Member, _Producer):
    """Publishes."""

    async def publish(self, value: Reading) -> None:
        await self.node.publish(READINGS, value, key=value.machine)


class Office(Member, _Results):
    """Computes and handles the means."""

    async def start(self) -> None:
        mean = mf.mean(of=mf.field("celsius"))
        self.node.pipe(READINGS).sliding_count_window(3, aggregate=mean, full_only=True).into(
            MEANS, name="mean"
        )

        @self.node.on(MEANS, retry=mf.Retry(5))
        async def save(value: float) -> None:
            self._results.release()

        await save.ready(WAIT_S)


class Gateway(Member):
    """Has the three durable routes of a source, and no events."""

    async def start(self) -> None:
        for name in ("values", "quality", "refused"):
            await self.node.bridge.share(mf.route(f"gateway/line-7/{name}", float, retention="7d")).ready(
                WAIT_S
            )


class PeerKiln(_Producer):
    """Waits for the broker's acknowledgement of each event."""

    async def start(self, url: str, folder: Path) -> None:
        self._jetstream: Any = (await nats.connect(url)).jetstream(timeout=WAIT_S)
        for name in ("readings", "means"):
            await self._jetstream.add_stream(name=name, subjects=[name])

    async def publish(self, value: Reading) -> None:
        await self._jetstream.publish("readings", json.dumps(vars(value)).encode())


class PeerOffice(_Results):
    """Has two durable consumers, which acknowledge each message."""

    async def start(self, url: str, folder: Path) -> None:
        self._windows = defaultdict[str, deque[float]](lambda: deque(maxlen=3))
        self._jetstream: Any = (await nats.connect(url)).jetstream(timeout=WAIT_S)
        await self._jetstream.subscribe("readings", durable="mean", cb=self._compute)
        await self._jetstream.subscribe("means", durable="save", cb=self._save)

    def _means(self, value: Reading) -> list[float]:
        window = self._windows[value.machine]
        window.append(value.celsius)
        return [sum(window) / 3] if len(window) == 3 else []

    async def _compute(self, message: Msg) -> None:
        if means := self._means(Reading(**json.loads(message.data))):
            await self._jetstream.publish("means", json.dumps(means).encode())

    async def _save(self, message: Msg) -> None:
        for _ in json.loads(message.data):
            self._results.release()


class _Journal:
    """A ring of blocks in a file: the least that a durable write costs."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT)
        self._blocks = itertools.cycle(range(JOURNAL_BLOCKS))
        for _ in range(JOURNAL_BLOCKS):
            self.write(b"")

    def write(self, data: bytes) -> None:
        if sys.platform != "linux":
            raise OSError("this needs Linux")
        os.pwrite(self._file, data.ljust(BLOCK_BYTES), next(self._blocks) * BLOCK_BYTES)
        os.fdatasync(self._file)


class SyncingKiln(PeerKiln):
    """Syncs each event, and sends them in batches of five."""

    async def start(self, url: str, folder: Path) -> None:
        await super().start(url, folder)
        self._journal = _Journal(folder / "kiln")
        self._batch: list[object] = []

    async def publish(self, value: Reading) -> None:
        self._journal.write(json.dumps(vars(value)).encode())
        self._batch.append(vars(value))
        if len(self._batch) == 5:
            data = json.dumps(self._batch).encode()
            self._batch = []
            await self._jetstream.publish("readings", data)


class SyncingOffice(PeerOffice):
    """Syncs each batch with its results."""

    async def start(self, url: str, folder: Path) -> None:
        self._journal = _Journal(folder / "office")
        await super().start(url, folder)

    async def _compute(self, message: Msg) -> None:
        means = [mean for fields in json.loads(message.data) for mean in self._means(Reading(**fields))]
        self._journal.write(message.data + json.dumps(means).encode())
        await self._jetstream.publish("means", json.dumps(means).encode())


def _start(bench: Bench, peers: tuple[type, type] | None, *, quick: bool) -> tuple[Role, Role]:
    """Start both programs, fill their windows, and let their logs grow to their full size."""
    if peers is None:
        kiln = bench.member("kiln", Kiln)
        office = bench.member("office", Office)
        office.call("start")
    else:
        url = bench.plain_broker()
        kiln, office = map(bench.role, ("kiln", "office"), peers, strict=False)
        for role in (kiln, office):
            role.call("start", url, bench.folder)
    kiln.call("run", 0, 2 * KEYS)
    events = 5 if quick else 500
    kiln.call("run", 50, events)
    office.call("expect", events)
    return kiln, office


def _run(name: str, peers: tuple[type, type] | None, loads: list[_Load], *, quick: bool) -> list[Usage]:
    usages: list[Usage] = []
    with Bench() as bench:
        kiln, office = _start(bench, peers, quick=quick)
        for load in loads:
            with bench.measuring(f"readme-{name}-{load.hertz}") as usage:
                kiln.call("run", load.hertz, load.events)
                office.call("expect", load.events)
            usages.append(usage)
    return usages


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the cost of an event in all processes."""
    loads = [load._replace(events=5) if quick else load for load in LOADS]
    ours = _run("meshfold", None, loads, quick=quick)
    theirs = _run("nats-py", (PeerKiln, PeerOffice), loads, quick=quick)
    (script,) = _run("script", (SyncingKiln, SyncingOffice), loads[:1], quick=quick)
    rows: list[Comparison] = []
    for (name, _, events), our, their in zip(loads, ours, theirs, strict=True):
        case = f"README program, {name}"
        rows += [
            Comparison(
                f"{case}: network",
                "B/event",
                our.network_bytes / events,
                "nats-py",
                their.network_bytes / events,
            ),
            Comparison(f"{case}: CPU", "µs/event", our.us_each(events), "nats-py", their.us_each(events)),
        ]
    our_bytes, script_bytes = (
        sum(usage.written_bytes.values()) / loads[0].events for usage in (ours[0], script)
    )
    return [
        *rows,
        Comparison("README program, 100/s: disk", "B/event", our_bytes, "a syncing script", script_bytes),
    ]


def measure_idle(*, quick: bool) -> list[Comparison]:
    """Measure that mesh, and a gateway, while nothing is published."""
    with Bench() as bench:
        bench.member("gateway", Gateway).call("start")
        _start(bench, None, quick=True)
        time.sleep(0 if quick else 30)
        with bench.measuring("idle") as usage:
            time.sleep(1 if quick else 120)
    return [
        Comparison("idle mesh of four nodes: network", "MB/day", usage.per_day(usage.network_bytes) / 1e6),
        Comparison("idle mesh of four nodes: CPU", "ms/s", usage.us_each(1000) / usage.seconds),
    ]
