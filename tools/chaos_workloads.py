"""What runs while `chaos.py` causes faults, and what must hold afterwards.

To add a workload, subclass `Workload` and add it to `WORKLOADS`.
Apps run in processes of their own, in the folder of the run.
"""

import asyncio
import contextlib
import json
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar, Final

from meshfold.core import Event, Schema, route
from meshfold.mesh import Node
from meshfold_core.concurrency.tasks import cancel_and_wait
from meshfold_core.model.registry import Taint
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from meshfold_mesh.rpc.voter_client import TRANSIENT
from tools.chaos_mesh import WAIT_S, ChaosMesh, until

EVENTS_PER_S: Final = 2000
#: Events of each kind that a reader describes. Its report has to fit on a full disk.
EVIDENCE_MAX: Final = 4
NUMBERS: Final = route("producer", "chaos", "numbers", schema=Schema.int())


class Workload(ABC):
    """Some load, and its checks.

    :param driver: an administrator's node in the process of the run; only faults of the servers reach it
    """

    #: nodes that may be killed; all nodes may be paused and disconnected
    killable: ClassVar[tuple[str, ...]] = ()

    def __init__(self, mesh: ChaosMesh, driver: Node) -> None:
        self.mesh = mesh
        self.driver = driver

    @abstractmethod
    async def start(self) -> None:
        """Start the load."""

    @abstractmethod
    def progress(self) -> dict[str, int]:
        """Numbers that rise while the load gets through. After each fault, all of them have to rise again."""

    @abstractmethod
    async def finish(self, *, only_voters_failed: bool) -> tuple[dict[str, Any], list[str]]:
        """End the load, after every fault was repaired.

        Return measurements, and a sentence for each check that failed.
        """


def _write(name: str, document: object) -> None:
    Path(f"{name}.new").write_text(json.dumps(document))
    Path(f"{name}.new").replace(f"{name}.json")


def _exists(name: str) -> bool:
    return Path(name).exists()


def _append(name: str, line: str) -> None:
    with Path(name).open("a") as file:
        file.write(line + "\n")


async def record_terms(node: Node, stop: asyncio.Event) -> None:
    """The app of voters: write down each term in which this one leads."""
    noted = 0
    while not stop.is_set():
        control = node._running().voter.control
        if control is not None and control.leads and (term := control.log.status().term) != noted:
            with contextlib.suppress(OSError):
                _append(f"{node.name}.terms", f"{term} {time.monotonic()}")
                noted = term
        await asyncio.sleep(0.05)


async def produce(node: Node, stop: asyncio.Event) -> None:
    """Publish rising numbers while the file `produce` exists. Each run begins above the last one."""
    node.bridge.share(NUMBERS)
    first = time.monotonic_ns()
    count = 0
    last_s = time.monotonic()
    while not stop.is_set():
        await asyncio.sleep(0.05)
        due = int((time.monotonic() - last_s) * EVENTS_PER_S)
        last_s += due / EVENTS_PER_S
        if _exists("produce"):
            node.bridge.graph.publish_many(NUMBERS, list(range(first + count, first + count + due)))
            count += due
        else:
            _write(node.name, {"published": count, "last": first + count - 1})


class EventCounts:
    """Counts what a reader gets, independently of the mesh's own accounting.

    The route has one key. So within an incarnation every event is newer than the one before, also one that
    was fetched again. No order is promised between incarnations: a step back to an earlier one is reported,
    and does not fail the run.
    """

    def __init__(self) -> None:
        self._counts = dict.fromkeys(("received", "refetched", "out_of_order", "late_incarnation", "last"), 0)
        self._previous: Event[int] | None = None
        self._newest: dict[bytes, Event[int]] = {}
        self._first_seqs: dict[tuple[bytes, bytes], int] = {}
        self._evidence: list[str] = []

    def record(self, event: Event[int]) -> None:
        """Count an event, and check its order."""
        counts = self._counts
        value = event.value
        refetched = Taint.ORDER_KEYED in event.taints
        counts["refetched" if refetched else "received"] += 1
        newest = self._newest.get(event.incarnation)
        if newest is None and not refetched:
            self._first_seqs[event.producer, event.incarnation] = event.seq
        if value > counts["last"]:
            counts["last"] = value
        elif newest is not None and value <= newest.value:
            self._record("out_of_order", event, newest)
        elif self._previous is not None and value <= self._previous.value:
            self._record("late_incarnation", event, self._previous)
        self._previous = self._newest[event.incarnation] = event

    def _record(self, kind: str, *events: Event[int]) -> None:
        self._counts[kind] += 1
        if self._counts[kind] <= EVIDENCE_MAX:
            texts = (
                f"number {event.seq} of {event.incarnation.hex()} (value {event.value},"
                f" {' '.join(sorted(event.taints))})"
                for event in events
            )
            self._evidence.append(f"{time.strftime('%X')} {kind}: {' after '.join(texts)}")

    def report(self, attach_seq: Callable[[bytes, bytes], int]) -> dict[str, Any]:
        """The measurements.

        `retained` are the first events of incarnations that were published before the reader attached.
        """
        retained = sum(seq < attach_seq(*producer) for producer, seq in self._first_seqs.items())
        return self._counts | {"retained": retained, "evidence": self._evidence}


async def count_numbers(node: Node, stop: asyncio.Event) -> None:
    """Read the numbers, and write down the measurements twice a second."""
    counts = EventCounts()
    with node.bridge.graph.observe(NUMBERS, counts.record):
        await node.bridge.read(NUMBERS).ready(WAIT_S)
        inlet = node._running().bridges.incoming[NUMBERS.address].inlet
        while not stop.is_set():
            report = counts.report(inlet.attach_seq)
            _write(node.name, report)
            if report["out_of_order"]:
                # This file outlasts a restart of the reader.
                _write(f"{node.name}.reordered", report["evidence"])
            await asyncio.sleep(0.5)


class Events(Workload):
    """2,000 events a second to two readers.

    `witness` is never killed, so its accounting covers the whole run.
    """

    killable = ("producer", "reader")

    async def start(self) -> None:
        """Start the three nodes."""
        await self.mesh.add_node("producer", "tools.chaos_workloads:produce")
        for name in ("reader", "witness"):
            await self.mesh.add_node(name, "tools.chaos_workloads:count_numbers")
            await until((self.mesh.folder / f"{name}.json").exists, f"{name} reads")
        (self.mesh.folder / "produce").touch()

    def progress(self) -> dict[str, int]:
        """The last number at each reader."""
        return {f"events at {name}": self._report(name)["last"] for name in ("reader", "witness")}

    async def finish(self, *, only_voters_failed: bool) -> tuple[dict[str, Any], list[str]]:
        """Stop publishing. Every event has to be explained; and delivered, if only voters failed."""
        (self.mesh.folder / "producer.json").unlink(missing_ok=True)
        (self.mesh.folder / "produce").unlink()
        await until((self.mesh.folder / "producer.json").exists, "the producer stops")
        end = time.monotonic() + WAIT_S
        while True:
            await asyncio.sleep(1.0)
            metrics = {name: await self._account(name) for name in ("reader", "witness")}
            sent = self._report("producer")
            wrong = [
                f"{name}: {text}"
                for name, row in metrics.items()
                for text in event_faults(row, sent, only_voters_failed)
            ]
            if not wrong or time.monotonic() > end:
                reordered = self.mesh.folder.glob("*.reordered.json")
                return metrics, wrong + [f"{path.stem}: {path.read_text()}" for path in reordered]

    def _report(self, name: str) -> dict[str, Any]:
        return dict(json.loads((self.mesh.folder / f"{name}.json").read_text()))

    async def _account(self, name: str) -> dict[str, Any]:
        rows = (await self.driver.admin.query(ROWS, RowsQuery(("flow",)), node=name, timeout=WAIT_S)).flow
        sums = {
            key: sum(abs(getattr(row, key)) for row in rows)
            for key in ("offered", "delivered", "replayed", "pending", "unexplained")
        }
        return (
            self._report(name)
            | sums
            | {"dropped": sum((Counter(row.dropped) for row in rows), Counter[str]())}
        )


def event_faults(reader: dict[str, Any], producer: dict[str, Any], lossless: bool) -> list[str]:
    """What is wrong with the measurements of a reader."""
    checks = {
        "events are unexplained": reader["unexplained"],
        "events came twice or out of order": reader["out_of_order"],
        "the mesh counts other deliveries than the reader": reader["received"]
        != reader["delivered"] + reader["retained"],
        "the last event did not arrive": reader["last"] != producer["last"],
        "events were lost": lossless and reader["received"] != producer["published"],
    }
    return [text for text, failed in checks.items() if failed]


class Decisions(Workload):
    """Raises a counter in the control log.

    Each read must show the last acknowledged value, or one that was tried since.
    """

    KEY: Final = "app/driver/counter"

    async def start(self) -> None:
        """Write in the background."""
        self._acknowledged = self._tried = self._index = self._lost = 0
        self._job = asyncio.create_task(self._run())

    def progress(self) -> dict[str, int]:
        """The counter."""
        return {"decisions": self._acknowledged}

    async def _run(self) -> None:
        while True:
            with contextlib.suppress(*TRANSIENT):
                await self._step()
            await asyncio.sleep(0.25)

    async def _step(self) -> None:
        log = self.driver.control_log
        saved = await log.get(self.KEY)
        value, version = (int(saved.value), saved.version) if saved else (0, 0)
        self._lost += not self._acknowledged <= value <= self._tried or version < self._index
        self._tried = value + 1
        index = await log.compare_and_set(self.KEY, b"%d" % self._tried, version)
        if index is not None:
            self._acknowledged = self._tried
            self._index = index

    async def finish(self, *, only_voters_failed: bool) -> tuple[dict[str, Any], list[str]]:
        """Stop writing. Also check that no term had two leaders."""
        wrong = [f"writing failed: {self._job.exception()!r}"] if self._job.done() else []
        await cancel_and_wait((self._job,))
        leaders = Counter(term for term, _ in {(term, name) for term, _, name in self.mesh.terms()})
        wrong += [f"term {term} had {count} leaders" for term, count in leaders.items() if count > 1]
        wrong += [f"{self._lost} reads missed a decision"] if self._lost else []
        return {"acknowledged": self._acknowledged, "lost": self._lost, "terms": len(leaders)}, wrong


WORKLOADS: Final[dict[str, type[Workload]]] = {"events": Events, "decisions": Decisions}
