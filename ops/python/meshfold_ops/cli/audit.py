"""`meshfold node audit`: show the audit logs of nodes."""

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec import structs

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.call import Record, Responses
from meshfold_mesh.protocol.node_queries import AUDIT, AuditQuery, AuditTail
from meshfold_mesh.route_lookup.responses import require_response
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("audit",)

COUNT_MAX = 2000


class _Logs(Record, frozen=True):
    logs: list[AuditTail]
    silent: tuple[str, ...]


def _from_file(path: Path) -> AuditTail:
    """Read an audit log from disk. Its directory stands for the name of the node."""
    from meshfold_mesh.member.audit_log import parse_audit_log

    try:
        return parse_audit_log(path.absolute().parent.name, path.read_bytes().splitlines())
    except OSError as error:
        raise ConfigError(
            f"cannot read {path}: {error}",
            fix="pass the audit.log in the state directory of a node",
            item=str(path),
        ) from None


@on_mesh
def audit(
    call: Invocation,
    node: Annotated[
        str | None, typer.Option("--node", description="query only this node; default: all online nodes")
    ] = None,
    count: Annotated[
        int, typer.Option("--count", description="number of entries to show per node", ge=1, le=COUNT_MAX)
    ] = 200,
    denied: Annotated[bool, typer.Option("--denied", description="show only denied actions")] = False,
    file: Annotated[
        Path | None, typer.Option("--file", description="read this log file instead of querying the mesh")
    ] = None,
) -> None:
    """Show which actions were allowed or denied.

    Each node reports its own log, which is not protected against changes. Exits with 1 if a node does not
    respond, or a line of a log cannot be read.

    Example: meshfold node audit --denied
    """

    async def operation(client: Node) -> Responses[AuditTail]:
        if node is not None:
            return Responses({node: await client.admin.query(AUDIT, AuditQuery(count), node=node)})
        return require_response(await client.admin.query_all(AUDIT, AuditQuery(count)))

    responses = Responses({"": _from_file(file)}) if file is not None else call.run(operation)
    logs = [
        structs.replace(whole, entries=[entry for entry in whole.entries if not (denied and entry.allowed)])
        for whole in responses.answers.values()
    ]
    call.emit(_Logs(logs, responses.silent), _lines)
    raise typer.Exit(exit_code(responses.silent, holds=not any(own.unreadable for own in logs)))


def _lines(document: _Logs) -> list[str]:
    rows = [(own.node, entry) for own in document.logs for entry in own.entries]
    out = [
        f"{time.strftime('%H:%M:%S', time.localtime(entry.at_ms / 1000))} {name:<10} {entry.text()}"
        for name, entry in sorted(rows, key=lambda row: (row[1].at_ms, row[0]))
    ]
    out += [f"{own.node}: unreadable lines: {own.unreadable}" for own in document.logs if own.unreadable]
    return [*(out or ["no entries"]), *no_response_lines(document.silent)]
