"""`meshfold doctor`: diagnose a machine and its mesh. The checks are in `checks.py`."""

from __future__ import annotations

from typing import Annotated

import typer

from meshfold_ops.cli.options import Invocation, on_mesh

__all__ = ("doctor",)


@on_mesh
def doctor(
    call: Invocation,
    monitor: Annotated[
        str | None,
        typer.Option(help="monitoring URL of the NATS server, to check settings that clients cannot see"),
    ] = None,
) -> None:
    """Check the NATS server, the clock and disk of this machine, and the running mesh.

    Example: meshfold doctor --monitor http://127.0.0.1:8222
    """
    from meshfold_ops.cli.checks import run_checks

    checks = run_checks(call, monitor)
    call.emit({"checks": checks}, lambda _: [check.line for check in checks])
    raise typer.Exit(0 if all(check.ok for check in checks) else 1)
