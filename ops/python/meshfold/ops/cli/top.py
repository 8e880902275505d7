"""`meshfold top`: rate, credit, lag and drops of the routes of a mesh."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final, Literal

import typer
from meshfold.core.errors import ConfigError
from meshfold.mesh.protocol.flow_totals import backlog_text, behind_text, reader_of, refetched_text
from meshfold.ops.cli.ask_all import exit_code, unanswered
from meshfold.ops.cli.options import Call, on_mesh
from meshfold.ops.cli.support import parse_duration

__all__ = ("rows_of", "screen_of", "top")

Sort = Literal["rate", "lag", "dropped", "route"]
#: Counters that are summed over the incarnations of a producer.
_SUMS: Final = ("published", "offered", "delivered", "pending", "unexplained", "unknown_tail")
EVERY_S_MIN: Final = 0.2


def rows_of(
    flow: Iterable[Mapping[str, Any]],
    before: Mapping[str, Mapping[str, Any]],
    after: Mapping[str, Mapping[str, Any]],
    seconds: float,
    local: Iterable[Mapping[str, Any]] = (),
) -> list[dict[str, Any]]:
    """Return a row for each route and reader. The reader is None for a shared route without readers.

    :param flow: rows of the accounting
    :param before: metrics snapshots by node; `after` is the same, `seconds` later. They give the rate of routes without readers.
    :param local: rows of readers inside the nodes. Their drops and queues are added to the row of their node, if it has one
    """
    rows: dict[tuple[str, str | None], dict[str, Any]] = {}
    for found in flow:
        reader = reader_of(found["reader"], found)
        row = rows.setdefault((found["route"], reader), _empty(found["route"], reader))
        for name in _SUMS:
            row[name] += found[name]
        for reason, count in found["dropped"].items():
            row["dropped"][reason] = row["dropped"].get(reason, 0) + count
        row["refetched"] += found.get("refetched", 0)
        row["latency_ms"] = found["latency_ms"]
        if found.get("credit") is not None:
            row["credit"] = (row["credit"] or 0) + found["credit"]
        row["lag"] = row["pending"]
        row["behind_s"] = found.get("behind_s", 0.0)
        row["behind_unknown"] = found.get("behind_unknown", False)
        # A reader measures the rate of the whole route, and repeats it for each producer.
        row["rate_hz"] = round(found["rate_hz"], 2)
    for found in local:
        if (own := rows.get((found["route"], reader_of(found["reader"], found)))) is not None:
            own["dropped"] |= {f"{why} ({found['kind']})": count for why, count in found["dropped"].items()}
            own["lag"] += found.get("waiting", 0)
    read = {route for route, _ in rows}
    for node, vitals in after.items():
        earlier = _outgoing(before.get(node, {}))
        for bridge in _outgoing(vitals).values():
            if bridge["route"] not in read:
                row = rows.setdefault((bridge["route"], None), _empty(bridge["route"], None))
                moved = bridge["events"] - earlier.get(bridge["route"], bridge)["events"]
                row["published"] += bridge["events"] + bridge["pending"]
                row["pending"] += bridge["pending"]
                row["lag"] = row["pending"]
                row["rate_hz"] = round(row["rate_hz"] + max(0, moved) / seconds, 2)
    return list(rows.values())


def _outgoing(vitals: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """What a node sends, by route. An output of work has an outbox, but no bridge."""
    stored = [row | {"pending": 0} for row in vitals.get("outboxes", ()) if "events" in row]
    live = [row for row in vitals.get("bridges", ()) if row["dir"] == "out"]
    return {row["route"]: row for row in (*stored, *live)}


def _empty(route: str, reader: str | None) -> dict[str, Any]:
    # Credit is None if the producer does not wait for readers (`at_most_once`).
    zeros = dict.fromkeys(_SUMS, 0)
    return {
        "route": route,
        "reader": reader,
        **zeros,
        "rate_hz": 0.0,
        "dropped": {},
        "latency_ms": {},
        "credit": None,
        "lag": 0,
        "refetched": 0,
        "behind_s": 0.0,
        "behind_unknown": False,
    }


def _sorted(rows: list[dict[str, Any]], by: Sort) -> list[dict[str, Any]]:
    keys: dict[str, Any] = {
        "rate": lambda row: -row["rate_hz"],
        "lag": lambda row: (-row["behind_s"] if behind_text(row) else 0, -row["lag"]),
        "dropped": lambda row: -sum(row["dropped"].values()),
        "route": lambda row: 0,
    }
    return sorted(rows, key=lambda row: (keys[by](row), row["route"], row["reader"] or ""))


class _Watch:
    """Samples a mesh. Each document covers the time since the previous one."""

    def __init__(self, node: Any, by: Sort) -> None:
        self._node = node
        self._by: Sort = by
        self._vitals: dict[str, Any] = {}
        self._at = 0.0

    async def sample(self) -> dict[str, Any]:
        self._node.session.discovery.member_list.subscribe()
        flow, everyone = await asyncio.gather(self._node.audit_flow(), self._node.query("vitals"))
        now = time.monotonic()
        rows = rows_of(
            flow["routes"], self._vitals, everyone["answers"], max(1e-3, now - self._at), flow["local"]
        )
        self._vitals = everyone["answers"]
        self._at = now
        return {
            "routes": _sorted(rows, self._by),
            "nodes": [
                {
                    "name": name,
                    "connected": one["connected"],
                    "rejected": one["rejected"],
                    "spans": one["spans"],
                }
                for name, one in everyone["answers"].items()
            ],
            "outboxes": flow["outboxes"],
            "unexplained": flow["unexplained"],
            "silent": sorted(
                {one.partition(":")[0]: one for one in (*flow["silent"], *everyone["silent"])}.values()
            ),
        }


@on_mesh
def top(
    call: Call,
    every: Annotated[str, typer.Option("--every", help="time between two looks, such as 1s")] = "1s",
    for_: Annotated[str | None, typer.Option("--for", help="stop after this time, such as 1m")] = None,
    by: Annotated[Sort, typer.Option("--sort", help="what comes first")] = "rate",
) -> None:
    """Live routes: rate, credit, lag, drops. On a terminal until Ctrl-C, elsewhere and with --json once.

    Example: meshfold top --sort lag
    """
    every_s = parse_duration(every, "--every")
    if every_s < EVERY_S_MIN:
        raise ConfigError(f"--every {every} is too often", fix=f"at least {EVERY_S_MIN:g} s", item="--every")
    for_s = None if for_ is None else parse_duration(for_, "--for")
    if call.as_json or not sys.stdout.isatty():

        async def once(node: Any) -> dict[str, Any]:
            watch = _Watch(node, by)
            await watch.sample()
            await asyncio.sleep(every_s)
            return await watch.sample()

        document = call.run(once)
        call.emit(document, _lines)
        raise typer.Exit(exit_code(document["silent"]))
    with contextlib.suppress(KeyboardInterrupt):
        call.run(lambda node: _live(_Watch(node, by), every_s, for_s))


async def _live(watch: _Watch, every_s: float, for_s: float | None) -> None:
    from rich.live import Live

    end = None if for_s is None else time.monotonic() + for_s
    with Live(auto_refresh=False) as live:
        while end is None or time.monotonic() < end:
            live.update(screen_of(await watch.sample()), refresh=True)
            await asyncio.sleep(every_s)


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    dropped = ", ".join(f"{reason} {count}" for reason, count in row["dropped"].items()) or "0"
    return (
        row["route"],
        row["reader"] or "(no other node)",
        f"{row['rate_hz']:.1f}",
        "-" if row["credit"] is None else str(row["credit"]),
        "unknown" if row["behind_unknown"] else behind_text(row) or str(row["lag"]),
        dropped + refetched_text(row) + (" + unknown tail" if row["unknown_tail"] else ""),
        f"{row['latency_ms'].get('p99', 0):.2f}" if row["latency_ms"] else "-",
    )


_COLUMNS: Final = ("route", "reader", "rate/s", "credit", "lag", "dropped", "p99 ms")


def _lines(document: dict[str, Any]) -> list[str]:
    rows = [_COLUMNS, *(_cells(row) for row in document["routes"])]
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
        *map(backlog_text, document["outboxes"]),
        f"{document['unexplained']} unexplained"
        + (" at the nodes that answered" if document["silent"] else ""),
        *unanswered(document["silent"]),
    ]


def screen_of(document: dict[str, Any]) -> Any:
    """Return the live view of a document."""
    from meshfold.ops.terminal import Column, Screen, reasons
    from rich.text import Text

    columns = (
        Column("route", 0, 24, "left", "cyan"),
        Column("reader", 2, 10, "left"),
        Column("rate/s", 1),
        Column("credit", 5),
        Column("lag", 1),
        Column("p99 ms", 3),
        Column("dropped", 1),
        Column("because", 4, 12, "left", "yellow"),
    )
    rows: list[tuple[str, ...]] = []
    for row in document["routes"]:
        *first, _, latency = _cells(row)
        dropped = f"{sum(row['dropped'].values())}{' + ?' if row['unknown_tail'] else ''}"
        because = filter(
            None,
            (reasons(row["dropped"]) + refetched_text(row), "unknown tail" if row["unknown_tail"] else ""),
        )
        rows.append((*first, latency, dropped, ", ".join(because)))
    unexplained = document["unexplained"]
    notes = [Text(f"{unexplained} unexplained", style="red" if unexplained else "green")]
    if outboxes := document.get("outboxes"):
        more = f" (and {len(outboxes) - 1} more outboxes)" if outboxes[1:] else ""
        notes.append(Text(backlog_text(outboxes[0]) + more, style="yellow"))
    if silent := [one.partition(":")[0] for one in document["silent"]]:
        notes.append(Text(f"no answer from {', '.join(silent)}", style="yellow"))
    return Screen(columns, rows, notes)
