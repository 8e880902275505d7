"""The workload `broker` of `chaos.py`: no acknowledged event is lost, and none is processed twice.

`source` stores numbers at least once. `relay` numbers them in a stateful operator, effectively once.
The driver reads both routes during the run, and a new node reads them from the beginning afterwards.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from meshfold.core import Schema, route
from meshfold.core.errors import MeshfoldError
from meshfold.mesh import Node, Publisher
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.flow_totals import ACCOUNTING
from meshfold_mesh.protocol.grants import GRANT_REVOKE, RevokeGrant
from meshfold_mesh.protocol.keys import KEY_ROTATE, RotateKey
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from tools.chaos_mesh import WAIT_S, ask_voters, until
from tools.chaos_workloads import EVENTS_PER_S, Workload

if TYPE_CHECKING:
    from tools.chaos import Faults

NUMBERS: Final = route("plant", "chaos", "numbers", schema=Schema.int(), retention="7d")
COUNTED: Final = route("relay", "chaos", "counted", schema=Schema.int(), retention="7d")
#: A number has the run of the source above these bits. The relay puts its count above the number.
RUN_SHIFT: Final = 24
COUNT_SHIFT: Final = 36
REPLAY: Final = Capability(Action.REPLAY_READ, ">")


def _on_acknowledged(run: int, count: int) -> None:
    Path("acknowledged.new").write_text(str(count))
    Path("acknowledged.new").replace(f"{run}.acknowledged")


def _next_run() -> int:
    run = len(list(Path().glob("*.acknowledged")))
    _on_acknowledged(run, 0)
    return run


def _is_storing() -> bool:
    return Path("store").exists()


async def _share(node: Node) -> Publisher:
    while True:
        with contextlib.suppress(MeshfoldError):
            return node.bridge.share(NUMBERS)
        await asyncio.sleep(0.1)


async def source(node: Node, stop: asyncio.Event) -> None:
    """Publish while the file `store` exists, and write down how many events have reached the
    level `local`.
    """
    bridge = await _share(node)
    run = _next_run()
    count = 0
    last_s = time.monotonic()
    while not stop.is_set():
        await asyncio.sleep(0.02)
        due = int((time.monotonic() - last_s) * EVENTS_PER_S)
        last_s += due / EVENTS_PER_S
        if due and _is_storing():
            first = (run << RUN_SHIFT) + count
            node.bridge.graph.publish_many(NUMBERS, list(range(first, first + due)))
            count += due
        with contextlib.suppress(MeshfoldError):
            await bridge.reached("local", 1.0)
            _on_acknowledged(run, count)


def _count(last: int, number: int) -> int:
    return ((last >> COUNT_SHIFT) + 1) << COUNT_SHIFT | number


async def relay(node: Node, stop: asyncio.Event) -> None:
    """Pass each number on, with the count of all numbers so far."""
    node.pipe(NUMBERS).scan(_count, 0).into(COUNTED)
    await stop.wait()


def count_faults(acknowledged: set[int], numbers: list[int], counted: list[int]) -> dict[str, int]:
    """Count what is wrong with what a reader has received of the two routes."""
    relayed = [seen & ((1 << COUNT_SHIFT) - 1) for seen in counted]
    return {
        "lost": len(acknowledged.difference(numbers)) + len(acknowledged.difference(relayed)),
        "repeated": len(numbers) - len(set(numbers)) + len(relayed) - len(set(relayed)),
        "out_of_order": sum(a > b for row in (numbers, relayed) for a, b in pairwise(row)),
        "miscounted": sum(seen >> COUNT_SHIFT != count for count, seen in enumerate(counted, 1)),
    }


def _read(node: Node) -> tuple[list[int], list[int]]:
    numbers = list[int]()
    counted = list[int]()
    node.bridge.graph.observe(NUMBERS, lambda event: numbers.append(event.value))
    node.bridge.graph.observe(COUNTED, lambda event: counted.append(event.value))
    node.bridge.read(NUMBERS, since="first")
    node.bridge.read(COUNTED, since="first")
    return numbers, counted


class Durable(Workload):
    """2,000 events a second through two durable routes."""

    killable = ("source", "relay")

    async def start(self) -> None:
        """Start the two nodes, and read both routes."""
        for name in self.killable:
            await self.mesh.add_node(name, f"tools.chaos_durable:{name}")
        for name in ("relay", "driver"):
            await self.mesh.grant(self.driver, name, REPLAY)
        self._owning = await self.mesh.grant(self.driver, "source", Capability(Action.OWN, NUMBERS.address))
        self._received = _read(self.driver)
        (self.mesh.folder / "store").touch()
        await until(lambda: self._received[1], "the relay works")

    def faults(self, faults: Faults) -> list[Callable[[], Awaitable[object]]]:
        """Faults of the stores, of keys and of grants."""
        return [
            lambda: faults.wipe_servers(*self.mesh.network.names),
            lambda: self._revoke(faults),
            lambda: asyncio.gather(self._rotate(faults), faults.kill("relay")),
            lambda: faults.fill_disk("source"),
            lambda: faults.fill_disk("relay"),
        ]

    def progress(self) -> dict[str, int]:
        """How many events have passed both routes."""
        return {"relayed events": len(self._received[1])}

    async def _rotate(self, faults: Faults) -> None:
        await ask_voters(self.driver, KEY_ROTATE, RotateKey(">"))
        await faults.lasts("key rotation")

    async def _revoke(self, faults: Faults) -> None:
        await ask_voters(self.driver, GRANT_REVOKE, RevokeGrant(self._owning.hash.hex()))
        await faults.lasts("revocation", "source")
        self._owning = await self.mesh.grant(self.driver, "source", Capability(Action.OWN, NUMBERS.address))

    async def finish(self, *, only_voters_failed: bool) -> tuple[dict[str, Any], list[str]]:
        """Stop publishing, and compare. The new reader begins after the source was revoked and killed."""
        (self.mesh.folder / "store").unlink()
        await asyncio.sleep(2.0)
        runs = {int(path.stem): int(path.read_text()) for path in self.mesh.folder.glob("*.acknowledged")}
        acknowledged = {(run << RUN_SHIFT) + number for run, count in runs.items() for number in range(count)}
        metrics = {"driver": await self._compare(self.driver, acknowledged, self._received)}
        await self.mesh.enrol("auditor")
        await self.mesh.grant(self.driver, "auditor", REPLAY)
        await ask_voters(self.driver, GRANT_REVOKE, RevokeGrant(self._owning.hash.hex()))
        self.mesh.kill("source")
        async with self.mesh.node("auditor") as auditor:
            metrics["auditor"] = await self._compare(auditor, acknowledged, _read(auditor))
        wrong = [
            f"{name}: {count} events {what}"
            for name, row in metrics.items()
            for what, count in row.items()
            if count
        ]
        if wrong:
            answers = (await self.driver.admin.query_all(REPORT, ReportQuery())).answers
            wrong += [problem.line for status in answers.values() for problem in status.problems]
        return {"acknowledged": len(acknowledged), **metrics}, wrong

    async def _compare(
        self, node: Node, acknowledged: set[int], received: tuple[list[int], list[int]]
    ) -> dict[str, int]:
        end = time.monotonic() + WAIT_S
        while min(map(len, received)) < len(acknowledged) or count_faults(acknowledged, *received)["lost"]:
            if time.monotonic() > end:
                break
            await asyncio.sleep(1.0)
        rows = (await node.admin.query(ROWS, RowsQuery(ACCOUNTING), node=node.name, timeout=WAIT_S)).flow
        return count_faults(acknowledged, *received) | {
            "unexplained": sum(abs(row.unexplained) for row in rows),
            "dropped": sum(sum(row.dropped.values()) for row in rows),
        }
