"""`meshfold control`: list and delete the keys of applications in the control log."""

from __future__ import annotations

from typing import Annotated, Any, Final

import typer
from meshfold.core.errors import ConfigError
from meshfold.ops.cli.options import Call, on_mesh
from meshfold.ops.cli.voters import ask_voters

__all__ = ("app",)

ASK_S: Final = 5.0

app = typer.Typer(no_args_is_help=True, help="The control log: what applications keep there.")
Prefix = Annotated[str, typer.Argument(help="the beginning of the keys, such as app/edge/")]


@app.command()
@on_mesh
def usage(call: Call) -> None:
    """How much of the control log the keys of each owner take up.

    Example: meshfold control usage
    """

    def lines(found: dict[str, Any]) -> list[str]:
        rows = sorted(found["owners"], key=lambda row: -row["bytes"])
        return [f"{row['owner']:<24} {row['bytes']:>12,} bytes in {row['keys']:,} keys" for row in rows] or [
            "no application keeps anything there"
        ]

    call.emit(call.run(lambda node: ask_voters(node, "log_usage", timeout_s=ASK_S)), lines)


@app.command()
@on_mesh
def ls(call: Call, prefix: Prefix = "app/") -> None:
    """List keys, with the size of their values.

    Example: meshfold control ls app/edge/
    """

    async def work(node: Any) -> dict[str, Any]:
        found = await node.control_log.snapshot(prefix)
        return {
            "keys": [
                {"key": key, "bytes": len(saved.value), "version": saved.version}
                for key, saved in found.items()
            ]
        }

    call.emit(
        call.run(work),
        lambda found: [
            f"{row['key']} {row['bytes']:,} bytes, version {row['version']}" for row in found["keys"]
        ],
    )


@app.command()
@on_mesh
def rm(
    call: Call,
    key: Annotated[str, typer.Argument(help="a key, or with --all the beginning of keys")],
    every: Annotated[bool, typer.Option("--all", help="delete every key that begins so")] = False,
) -> None:
    """Delete what an application keeps in the control log.

    Example: meshfold control rm app/edge/ --all
    """

    async def work(node: Any) -> dict[str, Any]:
        keys = [one for one in await node.control_log.snapshot(key) if every or one == key]
        if not keys:
            raise ConfigError(
                f"the control log has no key {'that begins with ' if every else ''}{key!r}",
                fix="`meshfold control ls` lists them",
                item=key,
            )
        for one in keys:
            await node.control_log.delete(one)
        return {"deleted": keys}

    call.emit(call.run(work), lambda found: [f"deleted {len(found['deleted'])} keys"])
