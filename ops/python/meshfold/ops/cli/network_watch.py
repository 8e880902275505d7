"""Rates, queue depths and failures of actors. They come from the ordinary queries of a graph, so grants apply."""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

import msgspec
import typer
from meshfold.core import Graph
from meshfold.core.errors import MeshfoldError, TooLarge
from meshfold.core.query.commands import PAGE_ROWS_MAX
from meshfold.core.query.rows import EdgeRow, OperatorRow
from meshfold.ops.cli.ask_all import ask_everyone, exit_code, not_found, unanswered
from meshfold.ops.cli.options import Call
from meshfold.ops.terminal import Column, Screen, reasons
from rich.console import Console
from rich.live import Live
from rich.text import Text

__all__ = ("Watch", "all_rows", "screen", "watch_mesh")

_QUERIES: Final = ("topology", "buffer_stats")
#: Pages of one answer that are read from a node.
PAGES_MAX: Final = 200
_COLUMNS: Final = (
    Column("actor", 0, 16, "left"),
    Column("node", 4, 8, "left"),
    Column("in/s", 1),
    Column("in", 6),
    Column("queued", 2),
    Column("failed", 3),
    Column("state", 5, 10, "left", "yellow"),
)


class Watch:
    """Computes the figures of each actor from one sample to the next.

    :param network: its name, or empty for all
    """

    def __init__(self, network: str) -> None:
        self._prefix = network and f"{network}/"
        self._received: dict[tuple[str, str], int] = {}
        self._at = time.monotonic()

    def of_graph(self, graph: Graph) -> dict[str, Any]:
        """Take a sample in this process."""
        rows: list[Any] = []
        for query in _QUERIES:
            after = ""
            while True:
                page = graph.query(query, limit=PAGE_ROWS_MAX, after=after)
                rows += msgspec.to_builtins(page.rows)
                if not (after := page.next or ""):
                    break
        return self._sample({"": rows}, [])

    async def of_mesh(self, node: Any) -> dict[str, Any]:
        """Take a sample of all nodes."""
        rows: dict[str, list[Any]] = {}
        silent: list[str] = []
        for query in _QUERIES:
            everyone = await ask_everyone(node, query, limit=PAGE_ROWS_MAX)
            silent += everyone.silent
            for name, page in everyone.answers.items():
                try:
                    rows.setdefault(name, []).extend(await all_rows(node, name, query, page))
                except MeshfoldError as error:
                    silent.append(f"{name}: {error}")
        return self._sample(rows, silent)

    def _sample(self, rows: Mapping[str, list[Any]], silent: list[str]) -> dict[str, Any]:
        now = time.monotonic()
        actors: list[dict[str, Any]] = []
        for node, own in rows.items():
            try:
                actors += [
                    one | {"node": node} for one in _actors(own) if one["actor"].startswith(self._prefix)
                ]
            except msgspec.ValidationError as error:
                silent.append(f"{node}: its answer is not valid: {error}")
        for one in actors:
            new = one["received"] - self._received.get((one["node"], one["actor"]), one["received"])
            one["rate_hz"] = min(max(new, 0), 2**63) / (now - self._at)
        self._received = {(one["node"], one["actor"]): one["received"] for one in actors}
        self._at = now
        return {"actors": actors, "silent": sorted(set(silent))}


async def all_rows(node: Any, name: str, query: str, page: dict[str, Any]) -> list[Any]:
    """Return the rows of the first page of a node's answer, and of all further ones."""
    rows = list(page["rows"])
    for _ in range(PAGES_MAX):
        if not page.get("next"):
            return rows
        page = await node.query(query, node=name, limit=PAGE_ROWS_MAX, after=page["next"])
        rows += page["rows"]
    raise TooLarge(f"its answer has more than {PAGES_MAX} pages", item=query)


def _actors(rows: list[Any]) -> list[dict[str, Any]]:
    edges: dict[str, list[EdgeRow]] = {}
    for edge in msgspec.convert([row for row in rows if row.get("row") == "EdgeRow"], list[EdgeRow]):
        edges.setdefault(edge.route, []).append(edge)
    found: list[dict[str, Any]] = []
    for actor in msgspec.convert([row for row in rows if row.get("row") == "OperatorRow"], list[OperatorRow]):
        if actor.label == "actor":
            gauges: Counter[str] = Counter()
            for stage in actor.stages:
                gauges.update(msgspec.convert(stage.get("gauges"), dict[str, int]))
            inputs = [
                edge for r in actor.inputs for edge in edges.get(r, ()) if edge.name.startswith(actor.name)
            ]
            found.append(
                {
                    "actor": actor.name,
                    "received": sum(edge.offered for edge in inputs),
                    "queued": max(gauges["depth"], sum(edge.pending for edge in inputs)),
                    "failed": actor.failed,
                    "dropped": dict(
                        Counter(actor.dropped)
                        | sum((Counter(edge.dropped) for edge in inputs), Counter[str]())
                    ),
                    "dead_letters": gauges["dead"],
                    "stopped": bool(gauges["stopped"]),
                }
            )
    return found


def screen(sample: dict[str, Any]) -> Screen:
    """Return the table of a sample. Actors with problems come first."""

    def cells(one: dict[str, Any]) -> list[str]:
        state = (
            one["stopped"] and "stopped",
            one["dead_letters"] and f"dead letters {one['dead_letters']}",
            reasons(one["dropped"]),
        )
        counts = (str(one[key]) for key in ("received", "queued", "failed"))
        return [one["actor"], one["node"], f"{one['rate_hz']:.1f}", *counts, ", ".join(filter(None, state))]

    rows = [cells(one) for one in sorted(sample["actors"], key=lambda one: not one["failed"])]
    return Screen(_COLUMNS, rows, [Text(line, style="yellow") for line in unanswered(sample["silent"])])


def watch_mesh(call: Call, network: str, every_s: float, for_s: float | None) -> None:
    """Run `meshfold network watch`."""
    watch = Watch(network)

    async def once(node: Any) -> dict[str, Any]:
        first = await watch.of_mesh(node)
        if not first["actors"]:
            raise not_found(
                f"network {network}".strip(),
                first["silent"],
                "start it with `meshfold network run FILE --node NAME`",
            )
        await asyncio.sleep(every_s)
        return await watch.of_mesh(node)

    async def live(node: Any) -> None:
        end = time.monotonic() + (for_s or math.inf)
        with Live(screen(await once(node)), auto_refresh=False) as view:
            while time.monotonic() < end:
                await asyncio.sleep(every_s)
                view.update(screen(await watch.of_mesh(node)), refresh=True)

    if sys.stdout.isatty() and not call.as_json:
        with contextlib.suppress(KeyboardInterrupt):
            call.run(live)
        return
    sample = call.run(once)
    call.emit(sample, _lines)
    raise typer.Exit(exit_code(sample["silent"]))


def _lines(sample: dict[str, Any]) -> list[str]:
    console = Console(width=1000, height=sys.maxsize, color_system=None)
    with console.capture() as captured:
        console.print(screen(sample))
    return [line.rstrip() for line in captured.get().splitlines() if line]
