"""`meshfold network watch`: rates, queue depths and failures of actors.

The metrics come from ordinary graph queries, so the user's grants apply.
"""

import asyncio
import contextlib
import math
import sys
import time
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
import typer
from rich.console import Console
from rich.live import Live
from rich.text import Text

from meshfold_core.graph import Graph
from meshfold_core.query.commands import PAGE_ROWS_MAX
from meshfold_core.query.rows import EdgeRow, OperatorRow, Row
from meshfold_mesh.protocol.call import Record, Responses
from meshfold_mesh.protocol.node_queries import GRAPH
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.route_lookup.responses import not_found, require_response
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation
from meshfold_ops.lookup.graph_rows import WIRING, wiring_rows
from meshfold_ops.terminal import Column, Screen, reasons

if TYPE_CHECKING:
    from meshfold_mesh.node import Node
    from meshfold_mesh.node.introspection.inspector import Peer

__all__ = ("NetworkWatch", "screen", "watch_mesh")

_COLUMNS: Final = (
    Column("actor", 0, 16, "left"),
    Column("node", 4, 8, "left"),
    Column("in/s", 1),
    Column("in", 6),
    Column("queued", 2),
    Column("failed", 3),
    Column("state", 5, 10, "left", "yellow"),
)


class _ActorMetrics(Record, frozen=True, kw_only=True):
    actor: str
    received: int
    queued: int
    failed: int
    dropped: dict[str, int]
    dead_letters: int
    stopped: bool
    node: str
    rate_hz: float


class _Sample(Record, frozen=True):
    actors: list[_ActorMetrics]
    silent: list[str]


class NetworkWatch:
    """Computes the metrics of each actor from consecutive samples.

    :param network: its name, or empty for all
    """

    def __init__(self, network: str) -> None:
        self._prefix = network and f"{network}/"
        self._received: dict[tuple[str, str], int] = {}
        self._at = time.monotonic()

    def of_graph(self, graph: Graph) -> _Sample:
        """Take a sample in this process."""
        rows: list[Row] = []
        for command in WIRING:
            page = graph.query(command, limit=PAGE_ROWS_MAX)
            rows += page.rows
            while page.next:
                page = graph.query(command, limit=PAGE_ROWS_MAX, after=page.next)
                rows += page.rows
        return self._sample(Responses({"": rows}))

    async def of_mesh(self, node: Node) -> _Sample:
        """Take a sample of all nodes."""

        async def rows_of(peer: Peer) -> list[Row]:
            return await wiring_rows(
                partial(peer.ask, GRAPH), await peer.ask(REPORT, ReportQuery(elections=False))
            )

        peers = await node.diagnostics.inspector.peers()
        return self._sample(require_response(await peers.each(rows_of)))

    def _sample(self, responses: Responses[list[Row]]) -> _Sample:
        now = time.monotonic()
        actors: list[_ActorMetrics] = []
        silent = list(responses.silent)
        for node, rows in responses.answers.items():
            try:
                actors += self._actors(node, rows, now - self._at)
            except msgspec.ValidationError as error:
                silent.append(f"{node}: its response is not valid: {error}")
        self._received = {(metrics.node, metrics.actor): metrics.received for metrics in actors}
        self._at = now
        return _Sample(actors, sorted(silent))

    def _actors(self, node: str, rows: list[Row], seconds: float) -> list[_ActorMetrics]:
        edges: dict[str, list[EdgeRow]] = {}
        for row in rows:
            if isinstance(row, EdgeRow):
                edges.setdefault(row.route, []).append(row)
        actors: list[_ActorMetrics] = []
        for row in rows:
            if isinstance(row, OperatorRow) and row.label == "actor" and row.name.startswith(self._prefix):
                inputs = [
                    edge for r in row.inputs for edge in edges.get(r, ()) if edge.name.startswith(row.name)
                ]
                actors.append(self._metrics(node, row, inputs, seconds))
        return actors

    def _metrics(self, node: str, actor: OperatorRow, inputs: list[EdgeRow], seconds: float) -> _ActorMetrics:
        gauges = Counter[str]()
        for stage in actor.stages:
            gauges.update(msgspec.convert(stage.get("gauges"), dict[str, int]))
        received = sum(edge.offered for edge in inputs)
        new = received - self._received.get((node, actor.name), received)
        return _ActorMetrics(
            actor=actor.name,
            received=received,
            queued=max(gauges["depth"], sum(edge.pending for edge in inputs)),
            failed=actor.failed,
            dropped=dict(
                Counter(actor.dropped) | sum((Counter(edge.dropped) for edge in inputs), Counter[str]())
            ),
            dead_letters=gauges["dead"],
            stopped=bool(gauges["stopped"]),
            node=node,
            rate_hz=min(max(new, 0), 2**63) / seconds,
        )


def screen(sample: _Sample) -> Screen:
    """Return the table of a sample. Actors with problems come first."""

    def cells(metrics: _ActorMetrics) -> list[str]:
        state = (
            "stopped" if metrics.stopped else "",
            f"dead letters {metrics.dead_letters}" if metrics.dead_letters else "",
            reasons(metrics.dropped),
        )
        counts = map(str, (metrics.received, metrics.queued, metrics.failed))
        return [
            metrics.actor,
            metrics.node,
            f"{metrics.rate_hz:.1f}",
            *counts,
            ", ".join(filter(None, state)),
        ]

    rows = [cells(metrics) for metrics in sorted(sample.actors, key=lambda metrics: not metrics.failed)]
    return Screen(_COLUMNS, rows, [Text(line, style="yellow") for line in no_response_lines(sample.silent)])


def watch_mesh(call: Invocation, network: str, every_s: float, for_s: float | None) -> None:
    """Run `meshfold network watch`."""
    watch = NetworkWatch(network)

    async def once(node: Node) -> _Sample:
        first = await watch.of_mesh(node)
        if not first.actors:
            raise not_found(
                f"network {network}".strip(),
                first.silent,
                "start it with `meshfold network run FILE --node NAME`",
            )
        await asyncio.sleep(every_s)
        return await watch.of_mesh(node)

    async def live(node: Node) -> None:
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
    raise typer.Exit(exit_code(sample.silent))


def _lines(sample: _Sample) -> list[str]:
    console = Console(width=1000, height=sys.maxsize, color_system=None)
    with console.capture() as captured:
        console.print(screen(sample))
    return [line.rstrip() for line in captured.get().splitlines() if line]
