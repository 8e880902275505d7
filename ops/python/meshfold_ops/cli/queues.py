"""`meshfold queue`: remove jobs from a work queue.
`meshfold consumer` shows queues, and handles their dead letters.
"""

from __future__ import annotations

from typing import Annotated

import typer

from meshfold_ops.cli.confirmation import Yes, confirm
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.lookup.consumers import ASK_S

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, help="Remove jobs from work queues.")
Name = Annotated[str, typer.Argument(help="the name of the queue")]


@app.command()
@on_mesh
def cancel(
    call: Invocation, name: Name, job: Annotated[list[str], typer.Option("--job", help="the id of a job")]
) -> None:
    """Remove jobs that wait, run or are dead letters.
    One that still waits in the route is removed when the queue reads it.

    Example: meshfold queue cancel thumbnails --job ID
    """
    count = call.run(lambda node: node.admin.queue(name).cancel(job, ASK_S))
    lines = [f"jobs removed from {name}: {count}"]
    if others := len(set(job)) - count:
        lines.append(f"not found: {others}. They are done, or will be removed when the queue reads them")
    call.emit({"queue": name, "cancelled": count}, lambda _: lines)


@app.command()
@on_mesh
def purge(call: Invocation, name: Name, yes: Yes = False) -> None:
    """Remove all jobs of a queue, with its dead letters and the jobs that wait in its route.

    Example: meshfold queue purge thumbnails --yes
    """
    confirm(f"this removes every job of {name}", yes=yes)
    count = call.run(lambda node: node.admin.queue(name).purge(ASK_S))
    call.emit({"queue": name, "purged": count}, lambda _: [f"jobs removed from {name}: {count}"])
