"""`meshfold completion`: shell completion of commands and options."""

import os
from typing import Annotated, Any

import typer
import typer.completion

from meshfold_core.errors import ConfigError
from meshfold_ops.cli.support import put

__all__ = ("completion", "prepare")

SHELLS = ("bash", "zsh", "fish", "powershell", "pwsh")
VARIABLE = "_MESHFOLD_COMPLETE"
#: Its functions are not in `__all__`, so type checkers would complain.
shells: Any = typer.completion


def prepare() -> None:
    """Install the completion handlers if a shell started this process to complete a command."""
    if VARIABLE in os.environ:
        shells.completion_init()


def completion(shell: Annotated[str, typer.Argument(description=", ".join(SHELLS))]) -> None:
    """Print the completion script for a shell.

    Example: source <(meshfold completion bash)
    """
    if shell not in SHELLS:
        raise ConfigError(f"no completion for {shell!r}", fix=f"use one of {', '.join(SHELLS)}", item="SHELL")
    script = shells.get_completion_script(prog_name="meshfold", complete_var=VARIABLE, shell=shell)
    put(script + "\n")
