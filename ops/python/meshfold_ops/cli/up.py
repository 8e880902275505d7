"""`meshfold up`: run a complete mesh on this machine. The implementation is in the `demo` package."""

import contextlib
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.errors import ConfigError
from meshfold_ops.cli import ui
from meshfold_ops.cli.api_app import api_of
from meshfold_ops.cli.interrupts import exit_on_interrupt
from meshfold_ops.cli.options import AsJson, HealthListen, LogFormat, LogLevel
from meshfold_ops.cli.support import configure_logs, emit, parse_duration, say
from meshfold_ops.cli.up_tour import encryption_text, tour_lines
from meshfold_ops.console.listener import listen_on
from meshfold_ops.lookup.problems import problem_lines

if TYPE_CHECKING:
    from rich.live import Live

    from meshfold_ops.demo.summary import Summary

__all__ = ("up",)

_NOT_READY = "stopped before it was ready"

Nodes = Annotated[
    int | None,
    typer.Option(
        description="number of demo nodes: edge, hub and additional readers; default: 2", ge=2, le=16
    ),
]
Voters = Annotated[
    int | None,
    typer.Option(
        description="number of voters: 1, 3, 5 or 7; default: 3 if there are enough nodes, otherwise 1"
    ),
]


def up(
    nodes: Nodes = None,
    voters: Voters = None,
    for_: Annotated[
        str | None, typer.Option("--for", description="stop after this time, such as 15s")
    ] = None,
    as_json: AsJson = False,
    folder: Annotated[
        Path | None,
        typer.Option("--state-dir", description="persist the state in this directory for the next run"),
    ] = None,
    log_level: LogLevel = None,
    log_format: LogFormat = None,
    otlp: Annotated[
        str | None,
        typer.Option(
            "--otlp", description="export traces to this OTLP endpoint, such as http://127.0.0.1:4318"
        ),
    ] = None,
    health_listen: HealthListen = None,
    with_ui: Annotated[bool, typer.Option("--ui", description="also serve the web console")] = False,
    with_api: Annotated[
        bool,
        typer.Option("--api", description="also serve the HTTP API on loopback, and print a curl command"),
    ] = False,
    empty: Annotated[
        bool, typer.Option("--empty", description="run only the server and the voters, for your own programs")
    ] = False,
    tour: Annotated[
        bool, typer.Option("--tour", description="also kill a leader, and explain what the demo has done")
    ] = False,
    sync_interval: Annotated[
        str,
        typer.Option(
            "--sync-interval",
            description="how often the NATS server syncs stored events to disk: always, or a duration",
        ),
    ] = "always",
) -> None:
    """Run a complete development mesh on this machine.

    The mesh runs a demo unless you pass --empty. It is open, which means that every node may read every
    route.

    Example: meshfold up --for 15s --json
    """
    with exit_on_interrupt():
        import asyncio

        from meshfold_ops.demo.members import demo_members, empty_members
        from meshfold_ops.demo.supervisor import Supervisor
        from meshfold_ops.demo.view import render

    configure_logs(log_level, log_format)
    if empty and nodes is not None:
        raise ConfigError("an empty mesh has only voters", fix="omit --nodes or --empty", item="--nodes")
    if empty and tour:
        raise ConfigError("an empty mesh has no demo to explain", fix="omit --tour or --empty", item="--tour")
    members = empty_members(voters) if empty else demo_members(nodes or 2, voters, has_workers=tour)
    for_s = None if for_ is None else parse_duration(for_, "--for")
    live: Live | None = None
    if not as_json and sys.stdout.isatty():
        import rich.live

        live = rich.live.Live(auto_refresh=False)

    def show(summary: Summary) -> None:
        if live is not None:
            live.update(render(summary), refresh=True)

    def explain(summary: Summary) -> None:
        if not as_json:
            emit(summary, as_json=False, lines=tour_lines)

    async def run() -> tuple[int, Summary | None]:
        supervisor = Supervisor(
            members,
            for_s=for_s,
            folder=folder,
            sync_interval=sync_interval,
            say=say,
            show=show if live else None,
            tour=explain if tour else None,
            otlp=otlp,
            health_listen=health_listen,
            beside=[
                *([partial(ui.console_of, listen_on(ui.ANY_PORT))] if with_ui else []),
                *([api_of] if with_api else []),
            ],
        )
        return await supervisor.run()

    with live or contextlib.nullcontext():
        code, summary = asyncio.run(run())
    if summary is None:
        emit({"stopped": "before it was ready"}, as_json=as_json, lines=lambda _: [_NOT_READY])
    else:
        emit(summary, as_json=as_json, lines=_lines)
    raise typer.Exit(code)


def _lines(summary: Summary) -> list[str]:
    delivered = sum(row.delivered for row in summary.routes)
    routes = len({row.route for row in summary.routes})
    lines = [
        f"{delivered} events were delivered on {routes} routes, and {summary.unexplained} are unexplained."
    ]
    if summary.broker is not None:
        lines.append(encryption_text(summary.broker))
    return lines + problem_lines(summary.problems, summary.warnings)
