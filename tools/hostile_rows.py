"""Check that each row of docs/contributing/hostile.toml has a test.

python -m tools.hostile_rows                        exit with 1 if a row has no test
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


def unproven(rows: dict[str, Row], good: set[str]) -> list[str]:
    """Return a message for each row of which no test passed."""
    return [
        f"none of the tests of {row.name} passed"
        for row in rows.values()
        if not any(test.name in good for test in row.tests)
    ]


def main(arguments: list[str]) -> int:
    """Check the rows against the markers of the tests, or against the results of their runs."""
    source = tomllib.loads(SOURCE.read_text(encoding="utf-8"))
    rows = table(source, list(tests()))
    if arguments[:1] == ["--results"]:
        problems = unproven(rows, passed([Path(path) for path in arguments[1:]]))
    else:
        problems = [f"{row.name} has no test" for row in rows.values() if not row.tests]
    sys.stderr.writelines(f"hostile: {problem}\n" for problem in problems)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
