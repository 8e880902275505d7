"""The command tree of `meshfold`. Commands import heavy modules when they run, so that `--help` is fast."""

from __future__ import annotations

import contextlib
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer
from meshfold.core.errors import ConfigError, MeshfoldError
from meshfold.core.model.registry import ExitCode
from meshfold.mesh.protocol.flow_totals import backlog_text, behind_text, refetched_text
from meshfold.ops.cli import (
    backup,
    control,
    grants,
    keys,
    leader,
    links,
    members,
    networks,
    new,
    nodes,
    packs,
    query,
    queues,
    recover,
    routes,
    service,
    status,
    top,
    trace,
    ui,
    voter_commands,
)
from meshfold.ops.cli.ask_all import exit_code, unanswered
from meshfold.ops.cli.audit import log
from meshfold.ops.cli.causes import cause_lines, retention_hint, silent_in
from meshfold.ops.cli.completion import completion, prepare
from meshfold.ops.cli.interrupts import exit_on_interrupt
from meshfold.ops.cli.options import AsJson, Call, HealthListen, LogFormat, LogLevel, on_mesh
from meshfold.ops.cli.support import (
    configure_logs,
    drop_unwritable_output,
    emit,
    exit_code_of,
    parse_duration,
    printable,
    put,
    say,
    standard_streams,
)
from meshfold.ops.console.listener import listen_on

__all__ = ("app", "run")

#: Click's `UsageError`, the base of all errors in arguments. Typer exports only subclasses of it.
UsageProblem: Any = typer.BadParameter.__mro__[2]

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="Sealed, granted, counted routes over NATS.",
)
audit = typer.Typer(no_args_is_help=True, help="Check the accounting, and who did what.")
audit.command()(log)
app.add_typer(routes.app, name="route")
app.add_typer(grants.app, name="grant")
app.add_typer(keys.app, name="key")
app.add_typer(queues.app, name="queue")
app.add_typer(links.app, name="link")
app.add_typer(audit, name="audit")
app.add_typer(control.app, name="control")
app.add_typer(voter_commands.app, name="voter")
app.add_typer(networks.app, name="network")
app.add_typer(packs.app, name="pack")
app.add_typer(members.app)
app.add_typer(members.node_app, name="node")
app.command()(completion)
for command in (nodes.ls, nodes.retire, nodes.rm, nodes.decide):
    members.node_app.command()(command)
app.command()(leader.leader)
app.command()(recover.recover)
app.command()(backup.backup)
app.command()(backup.restore)
app.add_typer(service.app, name="service")
app.add_typer(new.app, name="new")
app.command()(ui.ui)
app.command()(top.top)
app.command()(status.status)
app.command()(trace.trace)
app.command()(query.query)


@app.command()
def up(
    nodes: Annotated[
        int, typer.Option(help="mesh members: edge, hub and further readers", min=2, max=16)
    ] = 2,
    voters: Annotated[
        int | None,
        typer.Option(
            help="members that keep the control log: 1, 3, 5 or 7; default 3 where there are so many, else 1"
        ),
    ] = None,
    for_: Annotated[str | None, typer.Option("--for", help="stop after this time, such as 15s")] = None,
    as_json: AsJson = False,
    folder: Annotated[Path | None, typer.Option("--dir", help="keep the state here for the next run")] = None,
    log_level: LogLevel = None,
    log_format: LogFormat = None,
    otlp: Annotated[
        str | None, typer.Option("--otlp", help="post traces to this receiver, such as http://127.0.0.1:4318")
    ] = None,
    health_listen: HealthListen = None,
    with_ui: Annotated[bool, typer.Option("--ui", help="also serve the web console")] = False,
) -> None:
    """Run a whole sealed mesh on this machine.

    Example: meshfold up --for 15s --json
    """
    with exit_on_interrupt():
        import asyncio

        from meshfold.ops.demo.supervisor import Supervisor
        from meshfold.ops.demo.view import render

    configure_logs(log_level, log_format)
    for_s = None if for_ is None else parse_duration(for_, "--for")
    live: Any = None
    if not as_json and sys.stdout.isatty():
        from rich.live import Live

        live = Live(auto_refresh=False)

    def show(document: dict[str, Any]) -> None:
        live.update(render(document), refresh=True)

    async def run() -> tuple[int, dict[str, Any]]:
        supervisor = Supervisor(
            nodes=nodes,
            voters=voters,
            for_s=for_s,
            folder=folder,
            say=say,
            show=show if live else None,
            otlp=otlp,
            health_listen=health_listen,
            beside=partial(ui.console_of, listen_on(ui.ANY_PORT)) if with_ui else None,
        )
        return await supervisor.run()

    with live or contextlib.nullcontext():
        code, document = asyncio.run(run())
    emit(document, as_json=as_json, lines=_summary)
    raise typer.Exit(code)


def _summary(document: dict[str, Any]) -> list[str]:
    if "stopped" in document:
        return [f"stopped {document['stopped']}"]
    broker = document["broker"]
    leader = document["leader"]
    delivered = sum(row["delivered"] for row in document["routes"])
    return [
        f"{len(document['routes'])} routes, {delivered} events delivered, {document['unexplained']} unexplained",
        f"{len(document['refused'])} refusals; leader {leader['node']} in term {leader['term']}",
        f"{broker['frames_seen']} frames seen by the tap, plaintext found {broker['plaintext_found']}, control found {broker['control_found']}",
    ]


@app.command()
@on_mesh
def why(
    call: Call,
    event: Annotated[str, typer.Argument(help="an event's id")],
    jaeger: Annotated[
        str | None,
        typer.Option("--jaeger", envvar="MESHFOLD_JAEGER", help="URL of Jaeger, for a link to the trace"),
    ] = None,
) -> None:
    """The causes of an event, across nodes; exit code 1 if it is unknown, or a node did not answer.

    Example: meshfold why $(meshfold route latest hub/host/pressure --json | python -c "import json,sys; print(json.load(sys.stdin)['id'])")
    """
    tree = call.run(lambda node: node.why(event))
    silent = sorted(silent_in(tree))
    url = f"{jaeger.rstrip('/')}/trace/{tree['trace']}" if jaeger and tree.get("trace") else None
    link = [f"trace, if it was sampled: {url}"] if url else []
    call.emit(
        {**tree, "trace_url": url},
        lambda found: [*cause_lines(found), *retention_hint(found), *unanswered(silent), *link],
    )
    raise typer.Exit(exit_code(silent, holds=tree["known"]))


@audit.command()
@on_mesh
def flow(call: Call) -> None:
    """The accounting equation of every route at every reader, a line for each life of its producer.

    A reader inside a node, such as a stream, has a line if it has dropped events, or events wait for it.
    Exit code 1 if something is unexplained or a node did not answer.

    Example: meshfold audit flow
    """
    document = call.run(lambda node: node.audit_flow())

    call.emit(document, _flow_lines)
    raise typer.Exit(exit_code(document["silent"], holds=document["unexplained"] == 0))


def _flow_lines(found: dict[str, Any]) -> list[str]:
    lives = Counter((row["route"], row["reader"]) for row in found["routes"])
    out = [
        _equation(row, row["pending"])
        + (f"  unknown tail (up to {row['unknown_tail']}, or more if cut off)" if row["unknown_tail"] else "")
        + ("" if row["incarnation"] else "  has heard no producer")
        + _task(row)
        + (_life(row) if row["incarnation"] and lives[row["route"], row["reader"]] > 1 else "")
        + (f"  reads the store {behind_text(row)}" if behind_text(row) else "")
        for row in found["routes"]
    ]
    return [
        *out,
        *(f"{_equation(row, row['depth'])}  at a local {row['kind']}{_task(row)}" for row in found["local"]),
        *map(backlog_text, found["outboxes"]),
        f"{found['unexplained']} unexplained" + (" at the nodes that answered" if found["silent"] else ""),
        *unanswered(found["silent"]),
    ]


def _equation(row: dict[str, Any], pending: int) -> str:
    return (
        f"{row['route']:<28} {row['reader']:<8} offered {row['offered']} = delivered {row['delivered']}"
        f" + dropped {_dropped(row['dropped'])}{refetched_text(row)} + pending {pending}"
    )


def _task(row: dict[str, Any]) -> str:
    return f"  in task {row['task']}" if "task" in row else ""


def _life(row: dict[str, Any]) -> str:
    """Return the producer and incarnation of a row, for a route of which a reader heard several."""
    ended = (
        " (ended)"
        if row.get("stopped_cleanly", True) or row["unknown_tail"]
        else " (ended, maybe not cleanly)"
    )
    state = " (silent)" if row.get("silent") else ended if row["ended"] else ""
    return f"  from {row['producer_name']}, life {row['incarnation']}{state}"


def _dropped(reasons: dict[str, int]) -> str:
    """Return the total, with the count of each reason in parentheses."""
    said = ", ".join(f"{reason} {count}" for reason, count in reasons.items())
    return f"{sum(reasons.values())} ({said})" if said else "0"


@app.command()
@on_mesh
def doctor(
    call: Call,
    monitor: Annotated[
        str | None, typer.Option(help="the server's monitoring address, for what a client cannot see of it")
    ] = None,
) -> None:
    """Check the server, this machine's clock and disk, and the running mesh.

    Example: meshfold doctor --monitor http://127.0.0.1:8222
    """
    from meshfold.ops.cli.checks import run_checks

    checks = run_checks(call, monitor)
    call.emit(
        {"checks": checks},
        lambda found: [
            f"{'warn' if row['warn'] else 'ok  ' if row['ok'] else 'FAIL'} {row['name']}: {row['detail']}"
            + (f" - {row['fix']}" if row["fix"] else "")
            for row in found["checks"]
        ],
    )
    raise typer.Exit(0 if all(row["ok"] for row in checks) else 1)


@app.command()
def version(as_json: AsJson = False) -> None:
    """Versions of both wheels, the server and the frame format. `meshfold --version` prints the same.

    Example: meshfold version --json
    """
    from importlib.metadata import version as installed

    from meshfold._native import VERSION
    from meshfold.mesh.transport.broker import server_version

    try:
        server = server_version()
    except ConfigError:
        server = "none"
    document = {"meshfold": installed("meshfold"), "native": VERSION, "server": server, "protocol": "MF1"}
    emit(document, as_json=as_json, lines=lambda found: [f"{key} {value}" for key, value in found.items()])


@app.command()
def schema() -> None:
    """Print the JSON Schema of meshfold.toml.

    Example: meshfold schema
    """
    import json

    from meshfold.mesh.member.config import json_schema

    put(json.dumps(json_schema(), indent=2) + "\n")


def run() -> None:
    """Run the command line. Print expected errors as one line and exit with their code."""
    standard_streams()
    prepare()
    if sys.argv[1:2] == ["--version"]:
        sys.argv[1] = "version"
    try:
        code = app(standalone_mode=False)
        sys.exit(code if isinstance(code, int) else 0)
    except MeshfoldError as error:
        say(f"meshfold: {printable(_one_line(error))}")
        sys.exit(exit_code_of(error))
    except UsageProblem as error:
        say(f"meshfold: {error.format_message()}" if sys.argv[1:] else error.format_message())
        sys.exit(ExitCode.UNUSABLE_INPUT)
    except OSError as error:
        # Errors that no command handles, such as a full disk.
        where = f" {error.filename}" if error.filename else ""
        say(f"meshfold: {error.strerror or error}{where}; nothing more was done")
        sys.exit(ExitCode.UNUSABLE_INPUT)
    finally:
        drop_unwritable_output()


def _one_line(error: object) -> str:
    return " ".join(str(error).split())
