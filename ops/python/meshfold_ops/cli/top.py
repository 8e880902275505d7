"""`meshfold route top`: rate, credit, lag and drops of the routes of a mesh."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer
from msgspec import structs

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.call import Record, Responses
from meshfold_mesh.protocol.flow_totals import (
    ACCOUNTING,
    OutboxBacklog,
    ReaderTotals,
    audit_of,
    lag_text,
    readings_of,
    refetched_text,
)
from meshfold_mesh.protocol.problem import lines_of
from meshfold_mesh.protocol.report import ReportQuery
from meshfold_mesh.protocol.route_rows import Rows, RowsQuery
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.support import parse_duration
from meshfold_ops.lookup.problems import PROBLEMS_S, mesh_problems, problem_lines

if TYPE_CHECKING:
    from meshfold_mesh.node import Node
    from meshfold_ops.terminal import Screen

__all__ = ("TopSample", "TopSampler", "screen_of", "top", "unread_routes")

Sort = Literal["rate", "lag", "dropped", "route"]
EVERY_S_MIN: Final = 0.2


class _NodeState(Record, frozen=True):
    name: str
    connected: bool
    rejected: dict[str, int]
    spans: dict[str, int]


class TopSample(Record, frozen=True, kw_only=True):
    """One sample of `meshfold route top`."""

    routes: list[ReaderTotals]
    nodes: list[_NodeState]
    outboxes: list[OutboxBacklog]
    unexplained: int
    problems: list[str]
    warnings: list[str]
    silent: tuple[str, ...]


def unread_routes(
    read: set[str], before: Mapping[str, Rows], after: Mapping[str, Rows], seconds: float
) -> list[ReaderTotals]:
    """Return a row for each shared route that is not among those that are `read`.

    :param before: the rows by node; `after` is the same, `seconds` later. They give the rate
    """
    rows: dict[str, ReaderTotals] = {}
    for node, own in after.items():
        earlier = _sent(before.get(node, Rows()))
        for route, (events, pending) in _sent(own).items():
            if route not in read:
                row = rows.get(route) or ReaderTotals(route=route, reader=None)
                moved = events - earlier[route][0] if route in earlier else 0
                rows[route] = structs.replace(
                    row,
                    published=row.published + events + pending,
                    pending=row.pending + pending,
                    lag=row.lag + pending,
                    rate_hz=round(row.rate_hz + max(0, moved) / seconds, 2),
                )
    return list(rows.values())


def _sent(rows: Rows) -> dict[str, tuple[int, int]]:
    """Return the numbers of sent and pending events of a node, by route.

    Outboxes are included because the output of a consumer has an outbox but no bridge.
    """
    stored = {row.route: (row.events, 0) for row in rows.outboxes}
    return stored | {row.route: (row.events, row.pending) for row in rows.bridges if row.direction == "out"}


_ORDERS: Final[dict[Sort, Callable[[ReaderTotals], tuple[float, ...]]]] = {
    "rate": lambda row: (-row.rate_hz,),
    "lag": lambda row: (-row.lag_s if lag_text(row) else 0, -row.lag),
    "dropped": lambda row: (-sum(row.dropped.values()),),
    "route": lambda row: (),
}


class TopSampler:
    """Samples a mesh. Each sample covers the time since the previous one."""

    def __init__(self, node: Node, by: Sort) -> None:
        self._node = node
        self._order = _ORDERS[by]
        self._rows: Mapping[str, Rows] = {}
        self._at = 0.0

    async def sample(self, problems_age_s: float = PROBLEMS_S) -> TopSample:
        """Query all nodes for a new sample. The leader may reuse its problems up to the given age."""
        peers = await self._node.diagnostics.inspector.peers(follow=True)
        responses = await peers.each(
            lambda peer: peer.report(ReportQuery(), RowsQuery((*ACCOUNTING, "bridges")))
        )
        now = time.monotonic()
        rows = {name: report.rows for name, report in responses.answers.items()}
        audit = audit_of(Responses(rows))
        routes = readings_of(audit.routes, audit.local)
        routes += unread_routes({row.route for row in routes}, self._rows, rows, max(1e-3, now - self._at))
        self._rows = rows
        self._at = now
        problems = await mesh_problems(self._node, responses, problems_age_s)
        return TopSample(
            routes=sorted(routes, key=lambda row: (self._order(row), row.route, row.reader or "")),
            nodes=[
                _NodeState(name, report.connected, report.rejected, report.spans)
                for name, report in responses.answers.items()
            ],
            outboxes=audit.outboxes,
            unexplained=audit.unexplained,
            problems=lines_of(problems, "error"),
            warnings=lines_of(problems, "warning"),
            silent=responses.silent,
        )


@on_mesh
def top(
    call: Invocation,
    every: Annotated[str, typer.Option("--every", description="refresh interval, such as 1s")] = "1s",
    for_: Annotated[str | None, typer.Option("--for", description="stop after this time, such as 1m")] = None,
    by: Annotated[Sort, typer.Option("--sort", description="column to sort by")] = "rate",
) -> None:
    """Show the live rate, credit, lag and drops of each route.

    On a terminal, the view refreshes until you press Ctrl-C. Otherwise, and with --json, the command prints
    one sample and exits.

    Example: meshfold route top --sort lag
    """
    every_s = parse_duration(every, "--every")
    if every_s < EVERY_S_MIN:
        raise ConfigError(
            f"--every {every} is too short", fix=f"use at least {EVERY_S_MIN:g} s", item="--every"
        )
    for_s = None if for_ is None else parse_duration(for_, "--for")
    if call.as_json or not sys.stdout.isatty():

        async def once(node: Node) -> TopSample:
            sampler = TopSampler(node, by)
            await sampler.sample()
            await asyncio.sleep(every_s)
            return await sampler.sample(problems_age_s=0)

        sample = call.run(once)
        call.emit(sample, _lines)
        raise typer.Exit(exit_code(sample.silent))
    with contextlib.suppress(KeyboardInterrupt):
        call.run(lambda node: _live(TopSampler(node, by), every_s, for_s))


async def _live(sampler: TopSampler, every_s: float, for_s: float | None) -> None:
    from rich.live import Live

    end = None if for_s is None else time.monotonic() + for_s
    with Live(auto_refresh=False) as live:
        while end is None or time.monotonic() < end:
            live.update(screen_of(await sampler.sample()), refresh=True)
            await asyncio.sleep(every_s)


def _cells(row: ReaderTotals) -> tuple[str, ...]:
    dropped = ", ".join(f"{reason} {count}" for reason, count in row.dropped.items()) or "0"
    return (
        row.route,
        row.reader or "(no other node)",
        f"{row.rate_hz:.1f}",
        "-" if row.credit is None else str(row.credit),
        "unknown" if row.lag_unknown else lag_text(row) or str(row.lag),
        dropped + refetched_text(row) + (" + unknown tail" if row.unknown_tail else ""),
        f"{row.latency_ms.get('p99', 0):.2f}" if row.latency_ms else "-",
    )


_COLUMNS: Final = ("route", "reader", "rate/s", "credit", "lag", "dropped", "p99 ms")


def _lines(sample: TopSample) -> list[str]:
    rows = [_COLUMNS, *map(_cells, sample.routes)]
    widths = [max(len(row[place]) for row in rows) for place in range(len(_COLUMNS))]
    lines = [
        "  ".join(
            cell.ljust(width) if place < 2 else cell.rjust(width)
            for place, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    ]
    return [
        *lines,
        *problem_lines(sample.problems, sample.warnings),
        f"{sample.unexplained} unexplained" + (" at the nodes that responded" if sample.silent else ""),
        *no_response_lines(sample.silent),
    ]


def screen_of(sample: TopSample) -> Screen:
    """Return the live view of a sample."""
    from rich.text import Text

    from meshfold_ops.terminal import Column, Screen, problem_notes, reasons

    columns = (
        Column("route", 0, 24, "left", "cyan"),
        Column("reader", 2, 10, "left"),
        Column("rate/s", 1),
        Column("credit", 5),
        Column("lag", 1),
        Column("p99 ms", 3),
        Column("dropped", 1),
        Column("reasons", 4, 12, "left", "yellow"),
    )
    rows: list[tuple[str, ...]] = []
    for row in sample.routes:
        *first, _, latency = _cells(row)
        dropped = f"{sum(row.dropped.values())}{' + ?' if row.unknown_tail else ''}"
        because = filter(
            None, (reasons(row.dropped) + refetched_text(row), "unknown tail" if row.unknown_tail else "")
        )
        rows.append((*first, latency, dropped, ", ".join(because)))
    notes = [Text(f"{sample.unexplained} unexplained", style="red" if sample.unexplained else "green")]
    notes += problem_notes(sample.problems, sample.warnings)
    if silent := [node.partition(":")[0] for node in sample.silent]:
        notes.append(Text(f"no response from {', '.join(silent)}", style="yellow"))
    return Screen(columns, rows, notes)
