"""Generate the table of examples in examples/README.md, or check it.

python tools/examples.py          write the tables
python tools/examples.py --check  exit with 1 if a table is outdated

The description comes from the docstring of each example, or from the first comment of its run.sh. The text after "Needs:" says
what the example needs.
"""

from __future__ import annotations

import ast
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FOLDER = ROOT / "examples"
BEGIN = "<!-- examples: written by tools/examples.py -->"
END = "<!-- examples end -->"
#: The files that can contain the description. The first one that exists is used.
MAIN = ("main.py", "read.py", "run.sh")
#: Document -> path from the document to the examples.
DOCUMENTS = {FOLDER / "README.md": ""}


def head(path: Path) -> str:
    """Return the docstring of a Python file, or the first comment of a script."""
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".py":
        description = ast.get_docstring(ast.parse(text))
    else:
        lines = [line[2:] for line in text.splitlines()[1:] if line.startswith("# ")]
        description = lines[0] if lines else None
    if not description:
        raise SystemExit(
            f"examples: {path.relative_to(ROOT)} has no description: begin it with a docstring or comment"
        )
    return " ".join(description.split())


def row(folder: Path, prefix: str) -> str:
    """Return the row of an example."""
    main = next(folder / name for name in MAIN if (folder / name).exists())
    shows, separator, needs = head(main).partition("Needs:")
    if not separator:
        raise SystemExit(f"examples: the description of {main.relative_to(ROOT)} does not contain 'Needs:'")
    return f"| [{folder.name}]({prefix}{folder.name}/{main.name}) | {shows.strip().rstrip('.')} | {needs.strip().rstrip('.')} |"


def table(prefix: str) -> str:
    """Return the table with its markers."""
    folders = sorted(path for path in FOLDER.iterdir() if re.match(r"\d\d_", path.name))
    rows = "\n".join(row(folder, prefix) for folder in folders)
    return f"{BEGIN}\n| example | shows | needs |\n|---|---|---|\n{rows}\n{END}"


def renew(text: str, prefix: str) -> str:
    """Return a document with an up-to-date table."""
    begin = text.find(BEGIN)
    end = text.find(END)
    if begin < 0 or end < begin:
        raise SystemExit(f"examples: a document does not contain the markers {BEGIN} and {END}")
    return text[:begin] + table(prefix) + text[end + len(END) :]


def main(arguments: list[str]) -> int:
    """Write the tables, or only check them."""
    stale = 0
    for path, prefix in DOCUMENTS.items():
        text = path.read_text(encoding="utf-8")
        wanted = renew(text, prefix)
        if text == wanted:
            continue
        if arguments == ["--check"]:
            sys.stderr.write(
                f"examples: {path.relative_to(ROOT)} is outdated: run python tools/examples.py\n"
            )
            stale = 1
        else:
            path.write_text(wanted, encoding="utf-8")
    return stale


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
