"""`meshfold audit log`: show and verify the audit logs of nodes."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from msgspec import structs

from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_mesh.protocol.call import Record, Responses
from meshfold_mesh.protocol.node_queries import AUDIT, AuditQuery, AuditTail
from meshfold_mesh.route_lookup.responses import require_response
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("log",)

COUNT_MAX = 2000


class _Log(Record, frozen=True):
    """An audit log with the result of its local verification."""

    node: str
    holds: bool
    broken: str
    signed_to: int
    #: see `read_audit`
    entries: list[dict[str, Any]]


class _Logs(Record, frozen=True):
    logs: list[_Log]
    holds: bool
    silent: tuple[str, ...]


def _checked(tail: AuditTail) -> _Log:
    """Verify the audit log in a node's response, because the node's own verdict cannot be trusted."""
    from meshfold_security import read_audit

    report = read_audit(
        [line.encode() for line in tail.lines], bytes.fromhex(tail.node_pub), first=tail.first
    )
    holds = not report.broken and tail.holds
    return _Log(tail.node, holds, report.broken or tail.broken, report.signed_to, list(report.entries))


def _from_file(path: Path) -> AuditTail:
    """Read an audit log from disk, with the public key from the same directory."""
    from meshfold_security import Identity

    try:
        lines = [line.decode() for line in path.read_bytes().split(b"\n") if line]
        if (path.parent / "audit.pub").exists():
            name = "packs"
            key = (path.parent / "audit.pub").read_bytes()
        else:
            identity = Identity.parse((path.parent / "identity").read_bytes())
            name = identity.name
            key = identity.node_pub
    except (OSError, UnicodeDecodeError, MeshfoldError) as error:
        raise ConfigError(
            f"cannot read {path}: {error}",
            fix="pass the audit.log in the state directory of a node",
            item=str(path),
        ) from None
    first = path.name == "audit.log" and not path.with_name("audit.log.1").exists()
    return AuditTail(name, key.hex(), lines, first, True, "")


@on_mesh
def log(
    call: Invocation,
    node: Annotated[
        str | None, typer.Option("--node", help="query only this node; default: all online nodes")
    ] = None,
    count: Annotated[
        int, typer.Option("--count", help="number of entries to show per node", min=1, max=COUNT_MAX)
    ] = 200,
    denied: Annotated[bool, typer.Option("--denied", help="show only denied actions")] = False,
    file: Annotated[
        Path | None, typer.Option("--file", help="read this log file instead of querying the mesh")
    ] = None,
) -> None:
    """Show which actions were allowed or denied, and verify the hash chain and signatures of each log.

    Exits with 1 if a log fails verification or a node does not respond.

    Example: meshfold audit log --denied
    """

    async def operation(client: Node) -> Responses[AuditTail]:
        if node is not None:
            return Responses({node: await client.admin.query(AUDIT, AuditQuery(count), node=node)})
        return require_response(await client.admin.query_all(AUDIT, AuditQuery(count)))

    responses = Responses({"": _from_file(file)}) if file is not None else call.run(operation)
    logs = [
        structs.replace(
            whole, entries=[entry for entry in whole.entries if not (denied and entry["allowed"])]
        )
        for whole in map(_checked, responses.answers.values())
    ]
    holds = all(checked.holds for checked in logs)
    call.emit(_Logs(logs, holds, responses.silent), _lines)
    raise typer.Exit(exit_code(responses.silent, holds=holds))


def _lines(document: _Logs) -> list[str]:
    rows = [(entry["at_ms"], checked.node, entry) for checked in document.logs for entry in checked.entries]
    out: list[str] = []
    for at_ms, name, entry in sorted(rows, key=lambda row: (row[0], row[1], row[2]["seq"])):
        when = time.strftime("%H:%M:%S", time.localtime(at_ms / 1000))
        said = "allowed" if entry["allowed"] else "DENIED "
        times = f" x{entry['count']}" if entry["count"] > 1 else ""
        what = f"{entry['who'] or '-'} {entry['action']} {entry['route']}".rstrip()
        out.append(
            f"{when} {name:<10} {said} {what}{times}" + (f": {entry['because']}" if entry["because"] else "")
        )
    for checked in document.logs:
        state = (
            f"verified, signed up to entry {checked.signed_to}"
            if checked.holds
            else f"VERIFICATION FAILED: {checked.broken}"
        )
        out.append(f"{checked.node}: {state}")
    return out + no_response_lines(document.silent)
