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
from meshfold_ops.cli.ask_all import exit_code, unanswered
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.lookup.answers import require_answer

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("log",)

COUNT_MAX = 2000


class _Log(Record, frozen=True):
    """A log that was verified here."""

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
    """Verify the audit log in a node's answer. The node's own result is not trusted alone."""
    from meshfold_security import read_audit

    report = read_audit(
        [line.encode() for line in tail.lines], bytes.fromhex(tail.node_pub), first=tail.first
    )
    holds = not report.broken and tail.holds
    return _Log(tail.node, holds, report.broken or tail.broken, report.signed_to, list(report.entries))


def _from_file(path: Path) -> AuditTail:
    """Read a log on disk. The identity of its node, or the key of a folder of packs, is beside it."""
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
            f"cannot read {path}: {error}", fix="name an audit.log in the folder of its node", item=str(path)
        ) from None
    first = path.name == "audit.log" and not path.with_name("audit.log.1").exists()
    return AuditTail(name, key.hex(), lines, first, True, "")


@on_mesh
def log(
    call: Invocation,
    node: Annotated[
        str | None, typer.Option("--node", help="one node; default: everyone that is here")
    ] = None,
    count: Annotated[int, typer.Option("--count", help="lines of each node", min=1, max=COUNT_MAX)] = 200,
    denied: Annotated[bool, typer.Option("--denied", help="only the actions that were denied")] = False,
    file: Annotated[
        Path | None, typer.Option("--file", help="a log on disk instead of a running mesh")
    ] = None,
) -> None:
    """Show who did or was refused what, and verify the log's chain and signatures;
    exit code 1 if one does not hold or a node did not answer.

    Example: meshfold audit log --denied
    """

    async def work(asking: Node) -> Responses[AuditTail]:
        if node is not None:
            return Responses({node: await asking.admin.query(AUDIT, AuditQuery(count), node=node)})
        return require_answer(await asking.admin.query_all(AUDIT, AuditQuery(count)))

    everyone = Responses({"": _from_file(file)}) if file is not None else call.run(work)
    logs = [
        structs.replace(
            whole, entries=[entry for entry in whole.entries if not (denied and entry["allowed"])]
        )
        for whole in map(_checked, everyone.answers.values())
    ]
    holds = all(checked.holds for checked in logs)
    call.emit(_Logs(logs, holds, everyone.silent), _lines)
    raise typer.Exit(exit_code(everyone.silent, holds=holds))


def _lines(document: _Logs) -> list[str]:
    rows = [(entry["at_ms"], checked.node, entry) for checked in document.logs for entry in checked.entries]
    out: list[str] = []
    for at_ms, name, entry in sorted(rows, key=lambda row: (row[0], row[1], row[2]["seq"])):
        when = time.strftime("%H:%M:%S", time.localtime(at_ms / 1000))
        said = "allowed" if entry["allowed"] else "REFUSED"
        times = f" x{entry['count']}" if entry["count"] > 1 else ""
        what = f"{entry['who'] or '-'} {entry['action']} {entry['route']}".rstrip()
        out.append(
            f"{when} {name:<10} {said} {what}{times}" + (f": {entry['because']}" if entry["because"] else "")
        )
    for checked in document.logs:
        state = (
            f"holds, signed to entry {checked.signed_to}"
            if checked.holds
            else f"DOES NOT HOLD: {checked.broken}"
        )
        out.append(f"{checked.node}: {state}")
    return out + unanswered(document.silent)
