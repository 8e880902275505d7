"""`meshfold control`: list and delete the keys of applications in the control log."""

from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.control_log import LOG_USAGE, LogUsage
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("app",)


app = typer.Typer(
    no_args_is_help=True,
    description="Show leaders, and manage the keys that applications store in the control log.",
)
Prefix = Annotated[str, typer.Argument(description="key prefix, such as app/edge/")]


@app.command()
@on_mesh
def usage(call: Invocation) -> None:
    """Show how much space the keys of each owner use in the control log.

    Example: meshfold control usage
    """

    def lines(usage: LogUsage) -> list[str]:
        rows = sorted(usage.owners, key=lambda row: -row.size_bytes)
        return [f"{row.owner:<24} {row.size_bytes:>12,} bytes in {row.keys:,} keys" for row in rows] or [
            "no application has stored any keys"
        ]

    call.emit(call.run(lambda node: node.admin.query(LOG_USAGE, NOTHING)), lines)


@app.command()
@on_mesh
def ls(call: Invocation, prefix: Prefix = "app/") -> None:
    """List keys with the sizes of their values.

    Example: meshfold control ls app/edge/
    """
    snapshot = call.run(lambda node: node.control_log.snapshot(prefix))
    rows = [
        {"key": key, "bytes": len(saved.value), "version": saved.version} for key, saved in snapshot.items()
    ]
    call.emit(
        {"keys": rows},
        lambda _: [f"{row['key']} {row['bytes']:,} bytes, version {row['version']}" for row in rows],
    )


@app.command()
@on_mesh
def rm(
    call: Invocation,
    key: Annotated[str, typer.Argument(description="key to delete, or a key prefix with --all")],
    every: Annotated[bool, typer.Option("--all", description="delete all keys with this prefix")] = False,
) -> None:
    """Delete application keys from the control log.

    Example: meshfold control rm app/edge/ --all
    """

    async def operation(node: Node) -> dict[str, list[str]]:
        keys = [name for name in await node.control_log.snapshot(key) if every or name == key]
        if not keys:
            raise ConfigError(
                f"the control log has no key {'that begins with ' if every else ''}{key!r}",
                fix="`meshfold control ls` lists them",
                item=key,
            )
        for name in keys:
            await node.control_log.delete(name)
        return {"deleted": keys}

    call.emit(call.run(operation), lambda document: [f"deleted {len(document['deleted'])} keys"])
