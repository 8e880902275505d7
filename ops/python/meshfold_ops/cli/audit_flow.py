"""`meshfold status --flow`: check that every event is accounted for at every reader."""

import contextlib
from collections import Counter
from typing import TYPE_CHECKING, NoReturn

import typer
from msgspec import structs, to_builtins

from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol.consumers import task_label
from meshfold_mesh.protocol.flow_totals import FlowAudit, lag_text, refetched_text
from meshfold_mesh.protocol.route_rows import FlowRow, QueueRow
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation
from meshfold_ops.lookup.consumers import listed_tasks

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("show_flow",)


def show_flow(call: Invocation) -> NoReturn:
    """Print a line for each run of a producer and each reader, and exit.

    A reader inside a node, such as a stream, is listed only if it has dropped or pending events.
    """
    audit = call.run(_audit)
    document = to_builtins(audit)
    for row, shown in zip(audit.routes, document["routes"], strict=True):
        shown["dead_letters"] = row.dead_letters
    call.emit(document, lambda _: _lines(audit))
    raise typer.Exit(exit_code(audit.silent, holds=audit.unexplained == 0))


async def _audit(node: Node) -> FlowAudit:
    """Run the audit, and add consumer names, because readers only know the node that stored an output."""
    audit = await node.diagnostics.audit_flow()
    names: dict[str, str] = {}
    if not audit.silent and any(row.sender not in (None, row.producer) for row in audit.routes):
        with contextlib.suppress(MeshfoldError):
            names = {
                task.producer.hex(): task_label(task.name, task.task) for task in await listed_tasks(node)
            }
    rows = [
        structs.replace(row, producer_name=f"{row.producer_name} ({names[row.producer]})")
        if row.producer in names
        else row
        for row in audit.routes
    ]
    return structs.replace(audit, routes=rows)


def _lines(audit: FlowAudit) -> list[str]:
    runs = Counter((row.route, row.reader) for row in audit.routes)
    return [
        *(_flow_line(row, has_several_runs=runs[row.route, row.reader] > 1) for row in audit.routes),
        *(f"{_equation(row, '', row.depth)}  at a local {row.kind}{_task(row)}" for row in audit.local),
        *(backlog.text for backlog in audit.outboxes),
        f"{audit.unexplained} unexplained" + (" at the nodes that responded" if audit.silent else ""),
        *no_response_lines(audit.silent),
    ]


def _flow_line(row: FlowRow, *, has_several_runs: bool) -> str:
    dead_letters = f" + dead letters {row.dead_letters}" if row.dead_letters else ""
    return (
        _equation(row, refetched_text(row) + dead_letters, row.pending)
        + (f"  unknown tail (up to {row.unknown_tail}, or more if disconnected)" if row.unknown_tail else "")
        + _nothing_read(row)
        + _task(row)
        + (_producer_run(row) if row.incarnation and has_several_runs else "")
        + (f"  reads the store {lag_text(row)}" if lag_text(row) else "")
    )


def _equation(row: FlowRow | QueueRow, after_dropped: str, pending: int) -> str:
    return (
        f"{row.route:<28} {row.reader:<8} offered {row.offered} = delivered {row.delivered}"
        f" + dropped {_dropped(row.dropped)}{after_dropped} + pending {pending}"
    )


def _nothing_read(row: FlowRow) -> str:
    if row.incarnation or row.offered:
        return ""
    # The accounts of a task begin with each run, which resumes after the events of the earlier ones.
    return "  no producer seen" if row.task is None else "  no new event since its last start or rewind"


def _task(row: FlowRow | QueueRow) -> str:
    return "" if row.task is None else f"  in task {row.task}"


def _producer_run(row: FlowRow) -> str:
    """Return the producer and run of a row, to distinguish several rows of one route and reader."""
    state = ""
    if row.silent:
        state = " (silent)"
    elif row.ended:
        unsure = row.stopped_cleanly is False and not row.unknown_tail
        state = " (ended, maybe not cleanly)" if unsure else " (ended)"
    return f"  from {row.producer_name}, run {row.incarnation}{state}"


def _dropped(reasons: dict[str, int]) -> str:
    """Return the total, with the count of each reason in parentheses."""
    said = ", ".join(f"{reason} {count}" for reason, count in reasons.items())
    return f"{sum(reasons.values())} ({said})" if said else "0"
