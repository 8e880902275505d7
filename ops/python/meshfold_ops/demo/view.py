"""The live view of `up`."""

import re
from typing import Final

from rich.text import Text

from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_ops.demo.summary import BrokerView, Summary
from meshfold_ops.terminal import Column, Screen, problem_notes, reasons

__all__ = ("render",)

_COLUMNS: Final = (
    Column("route", 0, 24, "left", "cyan"),
    Column("reader", 2, 8, "left"),
    Column("rate/s", 1),
    Column("delivered", 7),
    Column("pending", 3),
    Column("dropped", 1),
    Column("reasons", 5, 12, "left", "yellow"),
    Column("p50 ms", 8),
    Column("p99 ms", 4),
    Column("latest", 6, 12, "left"),
)
#: The last field of the demo's values, which the wire tap looks for. It may be truncated anywhere.
_MARK: Final = re.compile(r",( (m|ma|mar|mark( [0-9a-f]*)?)?)?$")


def render(summary: Summary) -> Screen:
    """Return the view of a summary of `up`. Routes with losses come first."""
    leader = summary.leader
    unexplained = summary.unexplained
    leads = f"{leader.node} of {leader.group}, term {leader.term}" if leader.node else "unknown"
    notes = [
        Text(f"leader   {leads}"),
        *([] if summary.broker is None else [_broker_note(summary.broker)]),
        Text(f"account  {unexplained} unexplained", style="red" if unexplained else "green"),
        *(
            Text(
                f"denied   {refusal.node}: {refusal.action} on {refusal.route or 'the mesh'}", style="yellow"
            )
            for refusal in summary.refused[:3]
        ),
        *problem_notes(summary.problems, summary.warnings),
    ]
    rows = sorted(summary.routes, key=lambda row: not row.dropped)
    return Screen(_COLUMNS, [_cells(row) for row in rows], notes)


def _broker_note(broker: BrokerView) -> Text:
    return Text(
        f"broker   {broker.frames_seen} frames seen, {broker.plaintext_found} encrypted values readable",
        style="red" if broker.plaintext_found else "green",
    )


def _cells(row: FlowRow) -> tuple[str, ...]:
    latency = row.latency_ms
    return (
        row.route,
        row.reader,
        f"{row.rate_hz:.1f}",
        str(row.delivered),
        str(row.pending),
        str(sum(row.dropped.values())),
        reasons(row.dropped),
        *(f"{latency[name]:.1f}" if name in latency else "-" for name in ("p50", "p99")),
        _MARK.sub("", row.latest or ""),
    )
