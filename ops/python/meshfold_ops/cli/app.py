"""The command tree of `meshfold`, and the conversion of errors to exit codes.

Commands import heavy modules only when they run, which keeps `--help` fast.
"""

import copy
import sys
from collections.abc import Sequence
from functools import cache
from typing import Annotated, Any, Literal

import typer

from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_core.logs import printable_traceback
from meshfold_core.model.registry import ExitCode
from meshfold_ops.cli import (
    api,
    audit,
    backup,
    calls,
    consumers,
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
    root_key,
    routes,
    rules,
    service,
    status,
    store,
    tokens,
    top,
    ui,
    up,
    upgrade,
    voter_commands,
    why,
)
from meshfold_ops.cli.completion import completion, prepare
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.overview import SUMMARIES, Overview, advice_for, summarize
from meshfold_ops.cli.support import (
    drop_unwritable_output,
    emit,
    exit_code_of,
    put,
    say,
    standard_streams,
)

__all__ = ("app", "command_tree", "run", "run_command")

#: Click's `UsageError`, the base of all errors in arguments. Typer exports only subclasses of it.
UsageProblem: Any = next(base for base in typer.BadParameter.__mro__ if base.__name__ == "UsageError")

app = typer.Typer(
    cls=Overview,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
    description="Run and operate a dataflow mesh over NATS. To try it: meshfold up --ui",
)
rules_app = typer.Typer(no_args_is_help=True, description="Plan, apply and export the rules of the mesh.")
for group, commands in (
    (app, (up.up, ui.ui, status.status, why.why, members.init, completion)),
    (rules_app, (rules.plan, rules.apply, rules.export)),
    (members.node_app, (nodes.ls, nodes.approve, nodes.retire, nodes.accept, nodes.rm, nodes.decide)),
    (members.node_app, (service.install, api.api, query.query, audit.audit)),
    (
        voter_commands.app,
        (
            backup.backup,
            backup.restore,
            recover.recover,
            root_key.recovery_hash,
            root_key.set_recovery_key,
            root_key.rotate_root,
            root_key.created,
        ),
    ),
    (routes.app, (top.top,)),
    (control.app, (leader.leader,)),
):
    for command in commands:
        group.command()(command)
app.command("call")(calls.call_function)
app.add_typer(new.app, name="new")
app.add_typer(routes.app, name="route")
app.add_typer(consumers.app, name="consumer")
app.add_typer(queues.app, name="queue")
app.add_typer(networks.app, name="network")
app.add_typer(packs.app, name="pack")
app.add_typer(members.node_app, name="node")
app.add_typer(rules_app, name="rules")
app.add_typer(grants.app, name="grant")
app.add_typer(tokens.app, name="token")
app.add_typer(keys.app, name="key")
app.add_typer(links.app, name="link")
app.add_typer(store.app, name="store")
app.add_typer(voter_commands.app, name="voter")
app.add_typer(control.app, name="control")
app.add_typer(upgrade.app, name="upgrade")


@app.command()
def version(as_json: AsJson = False) -> None:
    """Print the versions of Meshfold, its native engine, the NATS server and the wire protocol.

    `meshfold --version` is equivalent.

    Example: meshfold version --json
    """
    from importlib.metadata import version as installed

    from meshfold_mesh.transport.broker import server_version
    from meshfold_native import VERSION

    try:
        server = server_version()
    except ConfigError:
        server = "none"
    document = {"meshfold": installed("meshfold"), "native": VERSION, "server": server, "protocol": "MF1"}
    emit(document, as_json=as_json, lines=lambda _: [f"{key} {value}" for key, value in document.items()])


@members.node_app.command()
def schema() -> None:
    """Print the JSON Schema of meshfold.toml.

    Example: meshfold node schema
    """
    import json

    from meshfold_mesh.member.config import json_schema

    put(json.dumps(json_schema(), indent=2) + "\n")


@members.node_app.command()
def monitoring(
    file: Annotated[Literal["dashboard", "alerts"], typer.Argument(description="the file to print")],
) -> None:
    """Print the Grafana dashboard or the Prometheus alerting rules for the metrics of nodes.

    Import the dashboard (JSON) in Grafana, and add the alerts (YAML) to the `rule_files` of Prometheus.

    Example: meshfold node monitoring dashboard
    """
    from importlib.resources import files

    name = {"dashboard": "dashboard.json", "alerts": "alerts.yaml"}[file]
    put((files("meshfold_ops") / "deploy" / "monitoring" / name).read_text("utf-8"))


def run() -> None:
    """Run the command line of this process, and exit with its code."""
    standard_streams()
    sys.excepthook = lambda kind, error, traceback: _say_lines(printable_traceback(error))
    prepare()
    try:
        sys.exit(run_command(sys.argv[1:]))
    finally:
        drop_unwritable_output()


@cache
def command_tree(first_word: str = "") -> Any:
    """Return the root Click command, with its subcommands.

    :param first_word: if it names a command, others may be left out, because building all of them is slow
    """
    root = copy.copy(app)
    if first_word in SUMMARIES:
        root.registered_commands = [
            info
            for info in app.registered_commands
            if first_word in (info.name, getattr(info.callback, "__name__", None))
        ]
        root.registered_groups = [group for group in app.registered_groups if group.name == first_word]
    tree = typer.main.get_group(root)
    summarize(tree)
    return tree


def run_command(words: Sequence[str]) -> int:
    """Run a command, and return its exit code. Print an expected error as one line.

    :param words: the arguments, without the program name
    """
    if words and words[0] == "--version":
        words = ["version", *words[1:]]
    try:
        code = command_tree(*words[:1])(list(words), standalone_mode=False)
    except MeshfoldError as error:
        say(f"meshfold: {_one_line(error)}")
        return exit_code_of(error)
    except UsageProblem as error:
        text = f"{error.format_message()} {advice_for(command_tree(), words)}".rstrip()
        _say_lines(f"meshfold: {text}" if words else text)
        return ExitCode.UNUSABLE_INPUT
    except OSError as error:
        # Errors that no command handles, such as a full disk.
        where = f" {error.filename}" if error.filename else ""
        say(f"meshfold: {error.strerror or error}{where}; the command was aborted")
        return ExitCode.UNUSABLE_INPUT
    return code if isinstance(code, int) else 0


def _say_lines(text: str) -> None:
    for line in text.split("\n"):
        say(line)


def _one_line(error: object) -> str:
    return " ".join(str(error).split())
