"""`meshfold doctor`. Its checks are in `checks.py`."""

from __future__ import annotations

from typing import Annotated

import typer

from meshfold_ops.cli.options import Invocation, on_mesh

__all__ = ("doctor",)


@on_mesh
def doctor(
    call: Invocation,
    monitor: Annotated[
        str | None, typer.Option(help="the server's monitoring address, for what a client cannot see of it")
    ] = None,
) -> None:
    """Check the server, this machine's clock and disk, and the running mesh.

    Example: meshfold doctor --monitor http://127.0.0.1:8222
    """
    from meshfold_ops.cli.checks import run_checks

    checks = run_checks(call, monitor)
    call.emit({"checks": checks}, lambda _: [check.line for check in checks])
    raise typer.Exit(0 if all(check.ok for check in checks) else 1)
