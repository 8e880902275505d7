"""The lists of commands in `--help`: grouped by task, and with whole sentences."""

from __future__ import annotations

import re
from typing import Any, Final

from typer.core import TyperGroup

__all__ = ("TASKS", "ByTask", "summarize")

#: Every command of the first level, in the order of the help.
TASKS: Final = {
    "Try it and develop": ("up", "new", "ui", "network", "pack"),
    "Look at a running mesh": ("status", "top", "route", "query"),
    "Find a fault": ("doctor", "exceptions", "why", "effects", "trace", "audit"),
    "Handle stored events and consumers": ("consumer", "queue", "store", "leader", "control"),
    "Set up machines and sites": ("init", "invite", "join", "node", "voter", "service", "link"),
    "Say who may do what": ("plan", "apply", "export", "grant", "key", "expiry"),
    "Back up and recover": ("backup", "restore", "recover"),
    "About this program": ("version", "schema", "completion"),
}


class ByTask(TyperGroup):
    """The first level of commands."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write a section for each task."""
        width = max(map(len, self.commands))
        for task, names in TASKS.items():
            with formatter.section(task):
                formatter.write_dl([(name.ljust(width), self.commands[name].short_help) for name in names])


def summarize(group: Any) -> None:
    """Give all commands below a group their first sentence as a summary.
    Click would cut it at the end of the line.
    """
    for command in group.commands.values():
        text = " ".join(command.help.split())
        command.short_help = re.split(r"\.(?: |$)|; exit code", text, maxsplit=1)[0] + "."
        if hasattr(command, "commands"):
            summarize(command)
