"""Runs `meshfold` commands on a simulated machine.

Each command runs in its own simulated process, and its output is captured.
"""

import asyncio
import io
import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshfold_core.model.registry import ExitCode
from meshfold_ops.cli.app import command_tree, run_command
from meshfold_testing.machine.scheduler import Machine, Process
from meshfold_testing.machine.threads import start_program

__all__ = ("CommandFailed", "CommandResult", "run_on")


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The exit code and the output of a `meshfold` command."""

    line: str
    #: its exit code
    code: int
    #: what it has written to stdout, and to stderr
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The parsed output of a command that was run with `--json`."""
        return json.loads(self.out)


class CommandFailed(AssertionError):
    """Raised when a `meshfold` command in a simulation exits with a non-zero code.

    The attribute `result` holds the exit code and the output of the command.
    """

    def __init__(self, result: CommandResult) -> None:
        super().__init__(f"`meshfold {result.line}` has exit code {result.code}:\n{result.out}{result.err}")
        self.result = result


async def run_on(machine: Machine, words: Sequence[str], context: Path) -> CommandResult:
    """Run a command in a new process. Cancelling this kills it.

    :param context: the context file for commands that take one, unless the words name another
    """
    process = Process(machine)
    out = process.streams["stdout"] = io.StringIO()
    err = process.streams["stderr"] = io.StringIO()
    ended: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def end(code: int = ExitCode.DOES_NOT_HOLD) -> None:
        if not ended.done():
            ended.set_result(int(code))

    process.at_exit[ended] = end
    start_program(process, lambda: end(run_command(_with_context(words, context))))
    try:
        return CommandResult(shlex.join(words), await ended, out.getvalue(), err.getvalue())
    finally:
        process.kill()


def _with_context(words: Sequence[str], context: Path) -> list[str]:
    command = command_tree()
    for word in words:
        command = getattr(command, "commands", {}).get(word, command)
    takes_context = any(parameter.name == "context" for parameter in command.params)
    is_given = any(word.partition("=")[0] == "--context" for word in words)
    return [*words, "--context", str(context)] if takes_context and not is_given else list(words)
