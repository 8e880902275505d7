"""`meshfold queue`: list and show work queues, and deliver their dead letters again."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from meshfold.core.errors import MeshfoldError
from meshfold.core.model.registry import ExitCode
from meshfold.mesh.protocol.elections import WORK_LIST, WithTask
from meshfold.ops.cli.options import Call, on_mesh

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, help="Work queues.")
Name = Annotated[str, typer.Argument(help="the name of the queue")]
#: Long enough for a takeover.
ASK_S = 8.0


async def _snapshot(node: Any, name: str) -> dict[str, Any]:
    import msgspec

    return dict(msgspec.to_builtins(await node.session.failover.queues.host_of(name).snapshot(ASK_S)))


async def _all(node: Any) -> dict[str, Any]:
    import asyncio

    found: dict[str, Any] = {"queues": [], "silent": []}

    async def add(name: str) -> None:
        try:
            row = await _snapshot(node, name)
            del row["dead_letters"]
            found["queues"].append(row)
        except MeshfoldError as error:
            found["silent"].append(f"{name}: {error.what}")

    await asyncio.gather(*map(add, (await node.query(WORK_LIST, WithTask("queue"))).works))
    return {"queues": sorted(found["queues"], key=lambda row: row["name"]), "silent": sorted(found["silent"])}


def _depth(queue: dict[str, Any]) -> str:
    return f"{queue['depth']}{'+' if queue['depth'] >= queue['capacity'] else ''}"


@app.command("ls")
@on_mesh
def ls(call: Call) -> None:
    """List the queues that run; exit code 1 if one does not answer. `+` means that more jobs may wait in the route.

    Example: meshfold queue ls
    """

    def lines(found: dict[str, Any]) -> list[str]:
        out = [f"{'QUEUE':<24} {'NODE':<16} {'JOBS':>7} {'CONSUMERS':>10} {'DONE':>10} {'DEAD':>6}"]
        for row in found["queues"]:
            members = sum(len(group["members"]) for group in row["groups"])
            done = sum(group["acks"] for group in row["groups"])
            out.append(
                f"{row['name']:<24} {row['node']:<16} {_depth(row):>7} {members:>10} {done:>10} {row['dead']:>6}"
            )
        return [*out, *found["silent"]] if found["queues"] or found["silent"] else ["no queue runs"]

    document = call.run(_all)
    call.emit(document, lines)
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if document["silent"] else ExitCode.HOLDS)


@app.command()
@on_mesh
def show(call: Call, name: Name) -> None:
    """Show the groups and consumers of a queue, and its newest dead letters with their reasons.

    Example: meshfold queue show thumbnails
    """

    def lines(found: dict[str, Any]) -> list[str]:
        out = [
            f"{name} runs on {found['node']}: {_depth(found)} jobs of {found['route']}, the oldest for {found['oldest_age']:.1f} s",
            ", ".join(f"{count} {what}" for what, count in found["counters"].items()) or "no jobs so far",
        ]
        for group in found["groups"]:
            figures = ("waiting", "leased", "acks", "redeliveries", "poisoned")
            out.append(f"group {group['name']}: " + ", ".join(f"{group[what]} {what}" for what in figures))
            out += [f"  {member}" for member in group["members"]]
        out.append(f"dead letters: {found['dead']}")
        return out + [f"  {one['job']}  {one['reason']}" for one in found["dead_letters"]]

    call.emit(call.run(lambda node: _snapshot(node, name)), lines)


@app.command()
@on_mesh
def redrive(
    call: Call,
    name: Name,
    job: Annotated[list[str] | None, typer.Option("--job", help="the id of a job; default: all")] = None,
) -> None:
    """Deliver dead letters again, to the groups in which they failed; exit code 1 if a named job is not among them.

    Example: meshfold queue redrive thumbnails
    """
    count = call.run(lambda node: node.session.failover.queues.host_of(name).redrive(job or None, ASK_S))
    call.emit({"queue": name, "redriven": count}, lambda found: [f"jobs back in {name}: {count}"])
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if count < len(set(job or ())) else ExitCode.HOLDS)
