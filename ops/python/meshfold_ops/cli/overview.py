"""The command lists in `--help`, grouped by task and with summaries that are never truncated."""

from __future__ import annotations

import re
from typing import Any, Final

from typer.core import TyperGroup

__all__ = ("TASKS", "ByTask", "summarize")

#: All top-level commands, in the order in which the help lists them.
TASKS: Final = {
    "Development": ("up", "new", "ui", "call", "network", "pack"),
    "Monitoring": ("status", "top", "route", "query"),
    "Troubleshooting": ("doctor", "exceptions", "why", "effects", "trace", "audit"),
    "Consumers and storage": ("consumer", "queue", "store", "leader", "control"),
    "Nodes and sites": ("init", "invite", "join", "node", "voter", "service", "api", "link", "upgrade"),
    "Access control": ("plan", "apply", "export", "grant", "token", "key", "expiry"),
    "Backup and recovery": ("backup", "restore", "recover"),
    "Other commands": ("version", "schema", "completion"),
}


class ByTask(TyperGroup):
    """The top-level command group, which lists its commands by task."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write a section for each task."""
        width = max(map(len, self.commands))
        for task, names in TASKS.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), self.commands[name].short_help) for name in names])


def summarize(group: Any) -> None:
    """Set the summary of every command in a group to the first sentence of its help.

    By default, Click truncates the summary to one line.
    """
    for command in group.commands.values():
        text = " ".join(command.help.split())
        command.short_help = re.split(r"\.(?: |$)", text, maxsplit=1)[0] + "."
        if hasattr(command, "commands"):
            summarize(command)
