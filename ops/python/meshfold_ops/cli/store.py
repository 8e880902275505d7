"""`meshfold store`: show the storage usage of nodes, set their quotas, and copy the store."""

import contextlib
import os
import sys
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer

from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_mesh.base.files import as_config_error
from meshfold_mesh.base.sizes import parse_size
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.rules import RULES_EXPORT, RulesQuery
from meshfold_mesh.protocol.store import (
    DURABLE_SET_QUOTA,
    DURABLE_USAGE,
    NodeUsage,
    SetQuota,
    StoreUsage,
)
from meshfold_mesh.protocol.store_check import DURABLE_CHECK, CheckStream
from meshfold_ops.cli.confirmation import Yes, confirm
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.support import say

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("app",)

app = typer.Typer(
    no_args_is_help=True,
    description="Show the storage usage of durable routes, set quotas, and copy the store.",
)


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / 2**20:,.1f} MiB"


def _node_line(usage: NodeUsage) -> str:
    kind = "fixed" if usage.fixed else "shared"
    return f"{usage.node:<24} {_mib(usage.used_bytes):>14} of {_mib(usage.limit_bytes):>14}  {kind}"


@app.command()
@on_mesh
def usage(call: Invocation) -> None:
    """Show the storage usage and quota of each node.

    The list has the 1,024 nodes that use the most space, and all nodes with a fixed quota.

    Example: meshfold store usage
    """

    def lines(store: StoreUsage) -> list[str]:
        total = f"all nodes use {_mib(store.used_bytes)} of {_mib(store.pool_bytes)}"
        return [*map(_node_line, store.nodes), total]

    call.emit(call.run(lambda node: node.admin.query(DURABLE_USAGE, NOTHING)), lines)


@app.command()
@on_mesh
def quota(
    call: Invocation,
    name: Annotated[str, typer.Argument(metavar="NODE", description="name of the node")],
    size: Annotated[str, typer.Argument(description="quota, such as 20GB; `shared` restores the default")],
) -> None:
    """Set a fixed storage quota for a node, and reserve that space for it.

    By default, a node may use half of the space that the other nodes leave free. Lowering a quota does not
    delete events.

    Example: meshfold store quota edge 100MiB
    """
    size_bytes = None if size == "shared" else parse_size(size)

    async def set_quota(node: Node) -> NodeUsage:
        if size_bytes is not None and await node.admin.member(name) is None:
            raise ConfigError(f"no member is named {name!r}", fix="`meshfold node ls` lists them", item=name)
        return await node.admin.query(DURABLE_SET_QUOTA, SetQuota(name, size_bytes))

    call.emit(call.run(set_quota), lambda changed: [_node_line(changed)])


@app.command()
@on_mesh
def backup(
    call: Invocation,
    file: Annotated[Path, typer.Argument(description="new file; `-` is the standard output")],
) -> None:
    """Copy the stored events and checkpoints of the mesh to a file.

    Run it on a voter. The mesh keeps running. The events in the file are encrypted as they are in the store.

    Example: meshfold store backup store.backup
    """
    from meshfold_ops.deploy.store_backup import back_up_store

    with as_config_error("write the backup"):
        if str(file) == "-":
            messages = call.run(lambda node: back_up_store(node.admin.context, sys.stdout.buffer))
            sys.stdout.buffer.flush()
            say(f"saved {messages} messages")
            return
        with file.open("xb") as out:
            try:
                os.fchmod(out.fileno(), 0o600)
                messages = call.run(lambda node: back_up_store(node.admin.context, out))
                out.flush()
                os.fsync(out.fileno())
            except BaseException:
                file.unlink()
                raise
    call.emit({"messages": messages}, lambda _: [f"saved {messages} messages in {file}"])


@app.command()
@on_mesh
def restore(
    call: Invocation,
    file: Annotated[
        Path, typer.Argument(description="file from `meshfold store backup`; `-` is the standard input")
    ],
    yes: Yes = False,
) -> None:
    """Replace the store with a backup, after its servers have lost it or have become a cluster.

    Run it on a voter. The mesh keeps running, and the producers store again what is newer than the backup.
    `meshfold status` reports the events that are still missing.

    Example: meshfold store restore store.backup --yes
    """
    from meshfold_mesh.rules import parse_rules
    from meshfold_ops.deploy.store_backup import restore_store

    async def replace_store(source: IO[bytes], node: Node) -> int:
        rules = parse_rules((await node.admin.query(RULES_EXPORT, RulesQuery())).text)
        messages, skipped = await restore_store(node.admin.context, source, rules.streams.aliases)
        for reason in skipped.values():
            say(f"{reason}, so it was not restored")
        # Otherwise the voters notice the new stream by themselves, some seconds later.
        with contextlib.suppress(MeshfoldError):
            await node.admin.query(DURABLE_CHECK, CheckStream([]))
        return messages

    confirm("this deletes the events that are newer than the backup, unless an outbox has them", yes=yes)
    with as_config_error("read the backup"), contextlib.ExitStack() as stack:
        source: IO[bytes] = sys.stdin.buffer if str(file) == "-" else stack.enter_context(file.open("rb"))
        messages = call.run(partial(replace_store, source))
    call.emit({"messages": messages}, lambda _: [f"restored {messages} messages"])
