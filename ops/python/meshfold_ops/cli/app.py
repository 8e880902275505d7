"""The command tree of `meshfold`, and the conversion of errors to exit codes.

Only the modules of the chosen command are imported, and those import heavy modules only when it runs.
"""

import copy
import sys
from collections.abc import Sequence
from functools import cache
from pkgutil import resolve_name
from typing import Any, Final

import typer

from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import printable_traceback
from meshfold_core.model.registry import ExitCode
from meshfold_ops.cli.completion import prepare
from meshfold_ops.cli.overview import Overview, advice_for, summarize
from meshfold_ops.cli.support import drop_unwritable_output, exit_code_of, say, standard_streams

__all__ = ("PARTS", "build_app", "command_tree", "run", "run_command")

#: Click's `UsageError`, the base of all errors in arguments. Typer exports only subclasses of it.
UsageProblem: Any = next(base for base in typer.BadParameter.__mro__ if base.__name__ == "UsageError")

#: By top-level command: its function, or its group and further commands of that, as `module:name`.
PARTS: Final = {
    "up": "up:up",
    "ui": "ui:ui",
    "status": "status:status",
    "why": "why:why",
    "init": "members:init",
    "completion": "completion:completion",
    "call": "calls:call_function",
    "version": "about:version",
    "new": "new:app",
    "route": "routes:app corrections:replace corrections:withdraw erase:erase top:top",
    "consumer": "consumers:app",
    "queue": "queues:app",
    "network": "networks:app",
    "pack": "packs:app",
    "node": "members:node_app nodes:ls nodes:approve nodes:retire nodes:accept nodes:rm nodes:decide"
    " service:install api:api query:query audit:audit about:schema about:monitoring",
    "rules": "rules:app rules:plan rules:apply rules:export",
    "grant": "grants:app",
    "token": "tokens:app",
    "key": "keys:app",
    "link": "links:app",
    "store": "store:app",
    "voter": "voter_commands:app backup:backup backup:restore recover:recover root_key:recovery_hash"
    " root_key:set_recovery_key root_key:rotate_root root_key:created",
    "control": "control:app leader:leader",
    "upgrade": "upgrade:app",
}
_HELP: Final = ("-h", "--help")


@cache
def build_app(first_word: str = "") -> typer.Typer:
    """Return the Typer application.

    :param first_word: if it names a command, the others are left out. If it asks for help, all are empty
    """
    app = typer.Typer(
        cls=Overview,
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": list(_HELP)},
        description="Run and operate a dataflow mesh over NATS. To try it: meshfold up --ui",
    )
    for name in [first_word] if first_word in PARTS else PARTS:
        if first_word in _HELP:
            app.command(name)(lambda: None)
            continue
        first, *commands = (resolve_name(f"meshfold_ops.cli.{part}") for part in PARTS[name].split())
        if isinstance(first, typer.Typer):
            group = copy.copy(first)
            group.registered_commands = list(first.registered_commands)
            for command in commands:
                group.command()(command)
            app.add_typer(group, name=name)
        else:
            app.command(name)(first)
    return app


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
    """Return the root Click command, with the subcommands of `build_app`."""
    tree = typer.main.get_group(build_app(first_word))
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
