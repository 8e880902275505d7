"""`meshfold queue`: remove jobs from a work queue.

Queues are consumers, so `meshfold consumer` lists them and manages their dead letters.
"""

from typing import Annotated

import typer

from meshfold_ops.cli.confirmation import Yes, confirm
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.lookup.consumers import QUERY_TIMEOUT_S

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, description="Remove jobs from work queues.")
Name = Annotated[str, typer.Argument(description="name of the queue")]


@app.command()
@on_mesh
def cancel(
    call: Invocation,
    name: Name,
    job: Annotated[list[str], typer.Option("--job", description="id of a job; can be repeated")],
) -> None:
    """Cancel jobs that are waiting, running or dead-lettered.

    A job that the queue has not yet read from its route is removed when the queue reads it.

    Example: meshfold queue cancel thumbnails --job ID
    """
    count = call.run(lambda node: node.admin.queue(name).cancel(job, QUERY_TIMEOUT_S))
    lines = [f"jobs removed from {name}: {count}"]
    if others := len(set(job)) - count:
        lines.append(f"not found: {others}. They are done, or will be removed when the queue reads them")
    call.emit({"queue": name, "cancelled": count}, lambda _: lines)


@app.command()
@on_mesh
def purge(call: Invocation, name: Name, yes: Yes = False) -> None:
    """Remove all jobs from a queue.

    This includes its dead letters, and the jobs that it has not yet read from its route.

    Example: meshfold queue purge thumbnails --yes
    """
    confirm(f"this removes every job of {name}", yes=yes)
    count = call.run(lambda node: node.admin.queue(name).purge(QUERY_TIMEOUT_S))
    call.emit({"queue": name, "purged": count}, lambda _: [f"jobs removed from {name}: {count}"])
