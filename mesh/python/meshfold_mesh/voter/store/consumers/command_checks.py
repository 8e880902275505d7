"""Which commands a consumer can take."""

import time
from collections.abc import Sequence

from meshfold_core.errors import WiringError
from meshfold_mesh.durable.position import CLOCK_SKEW_NS
from meshfold_mesh.protocol.closed_periods import ClosePeriod
from meshfold_mesh.protocol.consumers import ConsumerCommand, ConsumerKind, SubmitCommand
from meshfold_mesh.voter.store.catalog.store_catalog import TaskRecord

__all__ = ("require_closable", "require_support")


def require_support(kind: ConsumerKind, query: SubmitCommand) -> None:
    """Raise `WiringError` if a kind of consumer cannot apply a command."""
    name = query.consumer.name
    if kind == "queue" and query.event:
        fix = f"remove the job with `meshfold queue cancel {name} --job ID`"
        raise WiringError(f"{name} is a queue, whose jobs have no order", fix=fix, item=name)
    if kind == "queue" and query.action == "seek_backward":
        raise WiringError(
            f"{name} is a queue, so it cannot rewind: its workers may hold jobs that it would deliver again",
            fix="empty it with `meshfold queue purge`, or declare it under a new name with since=",
            item=name,
        )
    if query.limits is not None and (kind, query.action) != ("pipeline", "seek_backward"):
        what = f"--until, --device and --key limit only the rewind of a pipeline, and {name} is a {kind}"
        raise WiringError(what, fix="leave them out", item=name)
    if kind == "pipeline" and query.event:
        raise WiringError(
            f"{name} is a pipeline, which cannot skip a single event",
            fix="an event that fails becomes a dead letter after its retries; to skip a backlog,"
            " run `meshfold consumer seek`",
            item=name,
        )


def require_closable(query: ClosePeriod, tasks: Sequence[tuple[TaskRecord, ConsumerCommand | None]]) -> None:
    """Raise `WiringError` unless a period can be closed for these tasks, each with its pending command."""
    name = query.consumer.name
    if query.until_ns > time.time_ns() + CLOCK_SKEW_NS:
        raise WiringError("a period that has not ended cannot be closed", fix="check the time", item=name)
    for task, command in tasks:
        if task.kind != "pipeline":
            fix = "close the pipeline that computes its input"
            raise WiringError(f"{name} is a {task.kind}, which has no results to close", fix=fix, item=name)
        if (command is not None and not command.is_forward) or task.progress.is_recomputing:
            fix = "let it finish, or cancel it with `meshfold consumer cancel` if it has not begun"
            raise WiringError(f"a rewind of {name} has yet to change its results", fix=fix, item=name)
