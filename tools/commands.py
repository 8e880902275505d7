"""Generate docs/reference/commands.md from the help of the commands.

python -m tools.commands          write the page
python -m tools.commands --check  exit with 1 if the page is outdated
"""

import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

from meshfold_ops.cli.app import build_app

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs/reference/commands.md"
NOTE = "<!-- Generated from the help of the commands by tools/commands.py: change that instead. -->"
INTRODUCTION = """# Commands

All commands belong to the program `meshfold`. You can also run it as `python -m meshfold`.

With `--json`, a command prints one JSON document on stdout. Messages and logs go to stderr.

| exit code | meaning |
|---|---|
| 0 | The command succeeded. |
| 1 | The result is negative, and a retry may change it. For example, no node responds, there is no leader, or a loss is unexplained. |
| 2 | The input is not valid. The message says what is wrong, where, and what to do. |
| 3 | A grant is missing. The message names it. |

Durations have a unit: `500ms`, `15s`, `2m`, `1h`, `1d`. Secrets are read from files, environment variables or
stdin, never from the command line.
"""  # noqa: E501 - a row of a table


def commands(group: Any, before: str = "meshfold") -> Iterator[tuple[str, Any]]:
    """Yield every public command with its full name, in the order of the help."""
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from commands(command, f"{before} {name}")
        elif not command.hidden:
            yield f"{before} {name}", command


def _escaped(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|").replace("<", "&lt;")


def _rows(command: Any) -> list[tuple[str, str]]:
    """Return the name and the description of each parameter."""
    rows = []
    for parameter in command.params:
        if getattr(parameter, "hidden", False):
            continue
        option = parameter.param_type_name == "option"
        name = ", ".join(parameter.opts) if option else parameter.name.upper()
        default = parameter.default if isinstance(parameter.default, (str, int, float)) else None
        said = _escaped(parameter.help or "")
        if default is not None and not isinstance(default, bool) and default != "":
            said += f"; default `{default}`"
        if parameter.required and option:
            said += "; required"
        rows.append((f"`{name}`", said))
    return rows


def _table(rows: list[tuple[str, str]]) -> list[str]:
    return ["", "| | |", "|---|---|", *(f"| {name} | {said} |" for name, said in rows)] if rows else []


def _section(words: str, command: Any, common: list[tuple[str, str]]) -> list[str]:
    text, _, example = (command.help or "").partition("Example:")
    paragraphs = [" ".join(part.split()) for part in text.strip().split("\n\n") if part.strip()]
    lines = ["", f"## {words}", ""]
    for paragraph in paragraphs:
        lines += [paragraph.replace("<", "&lt;"), ""]
    lines += ["```console", f"$ {' '.join(example.split())}", "```"]
    rows = _rows(command)
    lines += _table([row for row in rows if row not in common])
    if names := [row[0] for row in common if row in rows]:
        lines += ["", f"[Common options](#common-options): {', '.join(names)}"]
    return lines


def page() -> str:
    """Return the whole page."""
    public = list(commands(typer.main.get_command(build_app())))
    uses = Counter(row for _, command in public for row in _rows(command))
    common = [row for row, count in uses.items() if count > len(public) / 2]
    lines = [NOTE, INTRODUCTION.rstrip(), "", "## Common options", *_table(common)]
    for words, command in public:
        lines += _section(words, command, common)
    return "\n".join(lines) + "\n"


def main(arguments: list[str]) -> int:
    """Write the page, or check whether it is up to date."""
    wanted = page()
    if "--check" in arguments:
        if not PAGE.exists() or PAGE.read_text() != wanted:
            sys.stderr.write(f"{PAGE.relative_to(ROOT)} is outdated: run python -m tools.commands\n")
            return 1
        return 0
    PAGE.write_text(wanted)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
