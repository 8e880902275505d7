"""Generate docs/contributing/hostile.md from docs/contributing/hostile.toml and the markers of the
tests, or check it.

python -m tools.hostile_rows                        write the table
python -m tools.hostile_rows --check                exit with 1 if the table is outdated,
                                                    or if a row has no test
python -m tools.hostile_rows --results XML [XML...] exit with 1 if no test of a row passed in these runs

A marker names the rows that a test covers: `@pytest.mark.covers("HG18", "HG19")`. Tests
that may be skipped, or that are expected to fail, do not count.
"""

import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tools.parity import HOSTILE, ROOT, Test, passed, tests

SOURCE = ROOT / "docs/contributing/hostile.toml"
TARGET = ROOT / "docs/contributing/hostile.md"
HEAD = """# Hostile input, row by row

This table lists hostile input from peers, members, the broker and disks, what Meshfold does with it, and the
tests that prove it. Every row has a test, and CI checks that it passed.

A word in `code` is the reason with which a frame is refused and counted. Input that consists of bytes is
tested in at least a hundred variants. The tests also check that refused input has changed nothing.

`tools/hostile_rows.py` generates this page from `docs/contributing/hostile.toml` and the
markers of the tests.

"""


@dataclass
class Row:
    """A row with its tests."""

    name: str
    input: str
    expect: str
    tests: list[Test] = field(default_factory=list[Test])


def table(source: dict[str, Any], marked: list[Test]) -> dict[str, Row]:
    """Return the rows by name, with the tests that always have to pass.

    Exits with a message if a test names a row that does not exist.
    """
    rows = {name: Row(name, **entry) for name, entry in source["rows"].items()}
    for test in marked:
        for name in test.rows:
            if not test.sure or not name.startswith(HOSTILE):
                continue
            if name not in rows:
                raise SystemExit(
                    f"hostile: {test.file}: {test.name} names {name},"
                    " which is not in docs/contributing/hostile.toml"
                )
            rows[name].tests.append(test)
    return rows


def text(source: dict[str, Any], rows: dict[str, Row]) -> str:
    """Return the document."""
    held = sum(bool(row.tests) for row in rows.values())
    out = [HEAD, f"{len(rows)} rows, {held} with tests.\n"]
    for row in rows.values():
        if row.name in source["sections"]:
            out.append(f"\n## {source['sections'][row.name]}\n\n")
            out.append("| row | input | result | tests |\n|---|---|---|---|\n")
        names = sorted({(test.file.rpartition("/")[2], test.name) for test in row.tests})
        shown = "<br>".join(f"`{name}` ({file})" for file, name in names) or "none"
        out.append(f"| {row.name} | {row.input} | {row.expect} | {shown} |\n")
    return "".join(out)


def unproven(rows: dict[str, Row], good: set[str]) -> list[str]:
    """Return a message for each row of which no test passed."""
    return [
        f"none of the tests of {row.name} passed"
        for row in rows.values()
        if not any(test.name in good for test in row.tests)
    ]


def main(arguments: list[str]) -> int:
    """Write the document, or check it."""
    source = tomllib.loads(SOURCE.read_text(encoding="utf-8"))
    rows = table(source, list(tests()))
    if arguments[:1] == ["--results"]:
        problems = unproven(rows, passed([Path(path) for path in arguments[1:]]))
    elif arguments == ["--check"]:
        problems = [f"{row.name} has no test" for row in rows.values() if not row.tests]
        if not TARGET.exists() or TARGET.read_text(encoding="utf-8") != text(source, rows):
            problems.append("docs/contributing/hostile.md is outdated: run python -m tools.hostile_rows")
    else:
        TARGET.write_text(text(source, rows), encoding="utf-8")
        return 0
    sys.stderr.writelines(f"hostile: {problem}\n" for problem in problems)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
