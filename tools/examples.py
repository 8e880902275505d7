"""Generate the tables of examples in examples/README.md, or check it.

python -m tools.examples          write the tables
python -m tools.examples --check  exit with 1 if a table is outdated

The description comes from the docstring of each example, or from the first comment of its run.sh.
The text after "Needs:" says what the example needs.
"""

import ast
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FOLDER = ROOT / "examples"
BEGIN = "<!-- examples: written by tools/examples.py -->"
END = "<!-- examples end -->"
#: The files that can contain the description. The first one that exists is used.
MAIN = ("main.py", "read.py", "run.sh")
README = FOLDER / "README.md"
#: Folder -> its heading, in the order to read them.
TOPICS = {
    "start": "Start here",
    "applications": "Whole applications",
    "graph": "Windows, joins and loops",
    "devices": "Devices",
    "mesh": "Members, rules, traces and sites",
    "storage": "Stored events",
    "failover": "Failover",
    "actors": "Actors",
    "languages": "Other languages",
    "library": "Sound, video and geometry",
}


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


def row(folder: Path) -> str:
    """Return the row of an example."""
    main = next(folder / name for name in MAIN if (folder / name).exists())
    shows, separator, needs = head(main).partition("Needs:")
    if not separator:
        raise SystemExit(f"examples: the description of {main.relative_to(ROOT)} does not contain 'Needs:'")
    link = main.relative_to(FOLDER).as_posix()
    return f"| [{folder.name}]({link}) | {shows.strip().rstrip('.')} | {needs.strip().rstrip('.')} |"


def folders(parent: Path) -> list[Path]:
    """Return the folders in a folder, without those that tools have left."""
    return sorted(path for path in parent.iterdir() if path.is_dir() and any(path.rglob("output.txt")))


def tables() -> str:
    """Return a table for each topic, between the markers."""
    if unknown := [path.name for path in folders(FOLDER) if path.name not in TOPICS]:
        raise SystemExit(f"examples: add {unknown[0]} to TOPICS in tools/examples.py")
    sections = []
    for topic, title in TOPICS.items():
        rows = "\n".join(map(row, folders(FOLDER / topic)))
        sections.append(f"## {title}\n\n| `{topic}/` | shows | needs |\n|---|---|---|\n{rows}\n")
    return "\n".join([BEGIN, *sections, END])


def main(arguments: list[str]) -> int:
    """Write the tables, or only check them."""
    text = README.read_text(encoding="utf-8")
    begin = text.find(BEGIN)
    end = text.find(END)
    if begin < 0 or end < begin:
        raise SystemExit(f"examples: examples/README.md does not contain the markers {BEGIN} and {END}")
    wanted = text[:begin] + tables() + text[end + len(END) :]
    if arguments != ["--check"]:
        README.write_text(wanted, encoding="utf-8")
    elif text != wanted:
        sys.stderr.write("examples: examples/README.md is outdated: run python -m tools.examples\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
