"""What runs while `chaos.py` causes faults, and what must hold afterwards.

To add a workload, subclass `Workload` and add it to `WORKLOADS`. Apps run in processes of their own, in the folder of the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from abc import ABC, abstractmethod
from collections import Counter
from pathlib import Path
from typing import Any, ClassVar, Final

from chaos_mesh import WAIT_S, ChaosMesh, until
from meshfold.core import Schema, route
from meshfold.core.concurrency.tasks import end_jobs
from meshfold.core.model.registry import Taint
from meshfold.mesh import Node
from meshfold.mesh.rpc.voter_client import TRANSIENT

EVENTS_PER_S: Final = 2000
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
        """End the load, after every fault was repaired. Return figures, and a sentence for each check that failed."""


def _write(name: str, document: object) -> None:
    Path(f"{name}.new").write_text(json.dumps(document))
    Path(f"{name}.new").replace(f"{name}.json")


def _exists(name: str) -> bool:
    return Path(name).exists()


def _append(name: str, line: str) -> None:
    with Path(name).open("a") as file:
        file.write(line + "\n")


async def note_terms(node: Node, stop: asyncio.Event) -> None:
    """The app of voters: write down each term in which this one leads."""
    noted = 0
    while not stop.is_set():
        control = node.session.voter.control
        if control is not None and control.leads and (term := control.log.status().term) != noted:
            with contextlib.suppress(OSError):
                _append(f"{node.name}.terms", f"{term} {time.monotonic()}")
                noted = term
        await asyncio.sleep(0.05)


async def produce(node: Node, stop: asyncio.Event) -> None:
    """Publish rising numbers while the file `produce` exists. Each run begins above the last one."""
    node.share(NUMBERS)
    first, count, last_s = time.monotonic_ns(), 0, time.monotonic()
    while not stop.is_set():
        await asyncio.sleep(0.05)
        due = int((time.monotonic() - last_s) * EVENTS_PER_S)
        last_s += due / EVENTS_PER_S
        if _exists("produce"):
            node.graph.publish_many(NUMBERS, list(range(first + count, first + count + due)))
            count += due
        else:
            _write(node.name, {"published": count, "last": first + count - 1})


async def count_numbers(node: Node, stop: asyncio.Event) -> None:
    """Count what arrives, independently of the mesh's own accounting."""
    counts = {"received": 0, "out_of_order": 0, "last": 0, "incarnations": 0}
    last: dict[bytes, int] = {}

    def note(event: Any) -> None:
        counts["last"] = max(counts["last"], event.value)
        # After a loss, the newest value is fetched again. Its taint says that it is outside the order.
        if Taint.ORDER_KEYED not in event.taints:
            counts["received"] += 1
            counts["out_of_order"] += event.value <= last.get(event.incarnation, 0)
            last[event.incarnation] = event.value
            counts["incarnations"] = len(last)

    with node.graph.observe(NUMBERS, note):
        await node.read(NUMBERS).ready(WAIT_S)
        while not stop.is_set():
            _write(node.name, counts)
            await asyncio.sleep(0.5)


class Events(Workload):
    """2,000 events a second to two readers. `witness` is never killed, so its accounting covers the whole run."""

    killable = ("producer", "reader")

    async def start(self) -> None:
        """Start the three nodes."""
        await self.mesh.add_node("producer", "chaos_workloads:produce")
        for name in ("reader", "witness"):
            await self.mesh.add_node(name, "chaos_workloads:count_numbers")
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
            figures = {name: await self._account(name) for name in ("reader", "witness")}
            sent = self._report("producer")
            wrong = [
                f"{name}: {text}"
                for name, row in figures.items()
                for text in event_faults(row, sent, only_voters_failed)
            ]
            if not wrong or time.monotonic() > end:
                return figures, wrong

    def _report(self, name: str) -> dict[str, Any]:
        return dict(json.loads((self.mesh.folder / f"{name}.json").read_text()))

    async def _account(self, name: str) -> dict[str, Any]:
        rows = (await self.driver.query("flow", node=name, timeout=WAIT_S))["routes"]
        sums = {
            key: sum(abs(row[key]) for row in rows)
            for key in ("offered", "delivered", "replayed", "unexplained")
        }
        return (
            self._report(name)
            | sums
            | {"dropped": sum((Counter(row["dropped"]) for row in rows), Counter[str]())}
        )


def event_faults(reader: dict[str, Any], producer: dict[str, Any], lossless: bool) -> list[str]:
    """What is wrong with the figures of a reader."""
    # Each incarnation of the producer may begin with a retained value. `replayed` counts these, but also discarded duplicates.
    retained = range(min(reader["replayed"], reader["incarnations"]) + 1)
    checks = {
        "events are unexplained": reader["unexplained"],
        "events came twice or out of order": reader["out_of_order"],
        "the mesh counts other deliveries than the reader": reader["received"] - reader["delivered"]
        not in retained,
        "the last event did not arrive": reader["last"] != producer["last"],
        "events were lost": lossless and reader["received"] != producer["published"],
    }
    return [text for text, failed in checks.items() if failed]


class Decisions(Workload):
    """Raises a counter in the control log. Each read must show the last acknowledged value, or one that was tried since."""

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
        found = await log.get(self.KEY)
        value, version = (int(found.value), found.version) if found else (0, 0)
        self._lost += not self._acknowledged <= value <= self._tried or version < self._index
        self._tried = value + 1
        index = await log.compare_and_set(self.KEY, b"%d" % self._tried, version)
        if index is not None:
            self._acknowledged, self._index = self._tried, index

    async def finish(self, *, only_voters_failed: bool) -> tuple[dict[str, Any], list[str]]:
        """Stop writing. Also check that no term had two leaders."""
        wrong = [f"writing failed: {self._job.exception()!r}"] if self._job.done() else []
        await end_jobs((self._job,))
        leaders = Counter(term for term, _ in {(term, name) for term, _, name in self.mesh.terms()})
        wrong += [f"term {term} had {count} leaders" for term, count in leaders.items() if count > 1]
        wrong += [f"{self._lost} reads missed a decision"] if self._lost else []
        return {"acknowledged": self._acknowledged, "lost": self._lost, "terms": len(leaders)}, wrong


WORKLOADS: Final[dict[str, type[Workload]]] = {"events": Events, "decisions": Decisions}
