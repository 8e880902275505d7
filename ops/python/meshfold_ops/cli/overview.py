"""The list of commands in `--help`, and the advice for a command that does not exist."""

import re
from collections.abc import Sequence
from typing import Any, Final

from typer.core import TyperGroup

__all__ = ("SUMMARIES", "Overview", "advice_for", "summarize")

#: All top-level commands, in the order of the help. Each summary fits on one line of 80 columns.
SUMMARIES: Final = {
    "up": "Run a development mesh on this machine.",
    "new": "Create a project from a template.",
    "ui": "Serve the web console.",
    "status": "Show the nodes and problems of the mesh.",
    "why": "Show the causes, the effects or the spans of an event.",
    "call": "Call a function that a node serves.",
    "route": "List, watch, write and export routes.",
    "consumer": "List, rewind and repair handlers, pipelines and sinks.",
    "queue": "Remove jobs from work queues.",
    "network": "Check and run gateway files and networks of actors.",
    "pack": "Build and load packs of templates.",
    "init": "Create a mesh for production.",
    "node": "Invite, join, run, install and retire nodes.",
    "rules": "Plan, apply and export the rules: who may do what.",
    "grant": "Issue, explain and revoke capability grants.",
    "token": "Manage the bearer tokens of the HTTP API.",
    "key": "List, rotate and shred encryption keys.",
    "link": "Manage links to other sites.",
    "store": "Show, limit and back up the storage of durable routes.",
    "voter": "Add, remove, back up and restore voters.",
    "control": "Show leaders, and the keys in the control log.",
    "upgrade": "Upgrade a mesh to a new release of Meshfold.",
    "version": "Print the versions of Meshfold and NATS.",
    "completion": "Print the completion script for a shell.",
}
#: For the commands of other tools, unless a group has one with that name.
_SUCCESSORS: Final = {
    "lineage": "why",
    "logs": "status --exceptions",
    "pipeline": "consumer",
    "route history": "route export",
    "route tail": "route watch",
    "topic": "route",
}
_VERBS: Final = {
    "list": "ls",
    **dict.fromkeys(("remove", "delete"), "rm"),
    **dict.fromkeys(("describe", "get", "info", "status"), "show"),
}


class Overview(TyperGroup):
    """The top-level command group."""

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the commands in the order of the help."""
        return [name for name in SUMMARIES if name in self.commands]


def summarize(root: Any) -> None:
    """Set the summaries of all commands. In a group, Click would truncate their first sentences."""
    for name, group in root.commands.items():
        group.short_help = SUMMARIES[name]
        for command in getattr(group, "commands", {}).values():
            text = " ".join(command.help.split())
            command.short_help = re.split(r"\.(?: |$)", text, maxsplit=1)[0] + "."


def advice_for(root: Any, words: Sequence[str]) -> str:
    """Return what to write instead of a command line that was not understood, or an empty string."""
    options = {word.partition("=")[0] for word in words}
    first, second = (*words, "", "")[:2]
    if first == "why" and options & {"--key", "--device"}:
        return "Use the id that `meshfold route latest` prints for that key or device."
    if first == "status" and second and not second.startswith("-"):
        return "Use `meshfold consumer show` for one pipeline, or `meshfold route show` for one route."
    groups = {name: getattr(group, "commands", {}) for name, group in root.commands.items()}
    if successor := _SUCCESSORS.get(f"{first} {second}") or _SUCCESSORS.get(first):
        successors = [successor]
    elif first in groups:
        is_guess = second not in groups[first] and _VERBS.get(second) in groups[first]
        successors = [f"{first} {_VERBS[second]}"] if is_guess else []
    else:
        successors = [f"{name} {first}" for name, commands in groups.items() if first in commands]
    return f"Use {' or '.join(f'`meshfold {line}`' for line in sorted(successors))}." if successors else ""
