"""The live view of `up`."""

from __future__ import annotations

import re
from typing import Any, Final

from meshfold.ops.terminal import Column, Screen, reasons
from rich.text import Text

__all__ = ("render",)

_COLUMNS: Final = (
    Column("route", 0, 24, "left", "cyan"),
    Column("reader", 2, 8, "left"),
    Column("rate/s", 1),
    Column("delivered", 7),
    Column("pending", 3),
    Column("dropped", 1),
    Column("because", 5, 12, "left", "yellow"),
    Column("p50 ms", 8),
    Column("p99 ms", 4),
    Column("latest", 6, 12, "left"),
)
#: The last field of the demonstration's values, which the wire tap looks for. It may be cut anywhere.
_MARK: Final = re.compile(r",( (m|ma|mar|mark( [0-9a-f]*)?)?)?$")


def render(document: dict[str, Any]) -> Screen:
    """Return the view of a document of `up`. Routes with losses come first."""
    leader = document["leader"]
    broker = document["broker"]
    unexplained = document["unexplained"]
    leads = f"{leader['node']} of {leader['group']}, term {leader['term']}" if leader["node"] else "unknown"
    notes = [
        Text(f"leader   {leads}"),
        Text(
            f"broker   {broker['frames_seen']} frames seen, {broker['plaintext_found']} encrypted values readable",
            style="red" if broker["plaintext_found"] else "green",
        ),
        Text(f"account  {unexplained} unexplained", style="red" if unexplained else "green"),
        *(
            Text(f"refused  {one['node']}: {one['action']} on {one['route'] or 'the mesh'}", style="yellow")
            for one in document["refused"][:3]
        ),
    ]
    rows = sorted(document["routes"], key=lambda row: not row["dropped"])
    return Screen(_COLUMNS, [_cells(row) for row in rows], notes)


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    latency = row["latency_ms"]
    return (
        row["route"],
        row["reader"],
        f"{row['rate_hz']:.1f}",
        str(row["delivered"]),
        str(row["pending"]),
        str(sum(row["dropped"].values())),
        reasons(row["dropped"]),
        *(f"{latency[name]:.1f}" if name in latency else "-" for name in ("p50", "p99")),
        _MARK.sub("", row.get("latest", "")),
    )
