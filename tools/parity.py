"""Check that each feature that docs/contributing/parity.toml claims has a test.

python -m tools.parity                        exit with 1 if a row with an `api` has no test
python -m tools.parity --results XML [XML...] exit with 1 if no test of such a row passed in these runs

A marker names the rows that a test covers: `@pytest.mark.covers("M36", "M37")`. Only a test that
always has to pass counts. Rows that begin with M are features of manyfold, and rows with R those of reflow.
"""

import ast
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parent.parent
SOURCE = ROOT / "docs/contributing/parity.toml"
#: The rows of docs/contributing/hostile.toml begin with this letter.
HOSTILE = "H"
PLACES = (
    "actors",
    "core",
    "security",
    "consensus",
    "mesh",
    "connectors",
    "library",
    "ops",
    "testing",
    "integration",
    "examples",
)
#: Marks of tests that may be skipped or may fail.
DOUBTFUL = ("skip", "skipif", "xfail")
#: CI does not run the tests of these folders.
HEAVY = ("library/tests_heavy/", "library/media/")
Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass
class Test:
    """A test that names rows. `sure` is true if it always has to pass."""

    name: str
    file: str
    rows: list[str]
    sure: bool = True


@dataclass
class Row:
    """A row with its tests. The key is a letter and a number, such as `M36`."""

    key: str
    title: str
    api: str = ""
    lacks: str = ""
    elsewhere: str = ""
    one_process: str = ""
    tests: list[Test] = field(default_factory=list[Test])

    @property
    def is_heavy(self) -> bool:
        """Whether only `make test-library` proves the row."""
        return bool(self.tests) and all(test.file.startswith(HEAVY) for test in self.tests)

    @property
    def is_claimed(self) -> bool:
        """Whether the row says that Meshfold has the feature, or a part of it."""
        return bool(self.api) and not self.elsewhere


def rows_of(node: Function) -> list[str]:
    """Return the keys of the rows that the markers of a test name."""
    return [
        str(ast.literal_eval(row))
        for mark in node.decorator_list
        if isinstance(mark, ast.Call) and ast.unparse(mark.func) == "pytest.mark.covers"
        for row in mark.args
    ]


def doubtful(node: Function) -> bool:
    """Return whether the test is marked as one that may be skipped or may fail."""
    marks = {
        part.attr
        for mark in node.decorator_list
        for part in ast.walk(mark)
        if isinstance(part, ast.Attribute)
    }
    return bool(marks & set(DOUBTFUL))


def test_functions(root: Path) -> Iterator[tuple[Path, Function]]:
    """Yield every Python test of the repository, with its file."""
    for place in PLACES:
        for path in sorted((root / place).rglob("test_*.py")):
            for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
                if isinstance(node, Function) and node.name.startswith("test_"):
                    yield path, node


def tests(root: Path = ROOT) -> Iterator[Test]:
    """Yield every test that names a row."""
    for path, node in test_functions(root):
        if rows := rows_of(node):
            yield Test(node.name, path.relative_to(root).as_posix(), rows, not doubtful(node))


def table(source: dict[str, Any], marked: list[Test]) -> dict[str, Row]:
    """Return the rows by key, with the tests that always have to pass.

    Exits with a message if a test names a row that does not exist.
    """
    rows = {key: Row(key, **entry) for key, entry in source["rows"].items()}
    for test in marked:
        for key in test.rows:
            if key.startswith(HOSTILE):
                continue
            if key not in rows:
                raise SystemExit(
                    f"parity: {test.file}: {test.name} names {key},"
                    " which is not in docs/contributing/parity.toml"
                )
            if test.sure:
                rows[key].tests.append(test)
    return rows


def passed(paths: list[Path]) -> set[str]:
    """Return the names of the tests that passed in one of these results and failed in none."""
    good: set[str] = set()
    bad: set[str] = set()
    for path in paths:
        for case in ElementTree.parse(path).iter("testcase"):
            name = case.get("name", "").partition("[")[0]
            outcomes = {child.tag for child in case}
            if outcomes & {"failure", "error"}:
                bad.add(name)
            elif "skipped" not in outcomes:
                good.add(name)
    return good - bad


def unproven(rows: dict[str, Row], good: set[str]) -> list[str]:
    """Rows that are claimed without one test that passed."""
    return [
        f"{row.key} is claimed, and none of its tests passed"
        for row in rows.values()
        if row.is_claimed and not row.is_heavy and not any(test.name in good for test in row.tests)
    ]


def main(arguments: list[str]) -> int:
    """Check the rows against the markers of the tests, or against the results of their runs."""
    source = tomllib.loads(SOURCE.read_text(encoding="utf-8"))
    rows = table(source, list(tests()))
    if arguments[:1] == ["--results"]:
        problems = unproven(rows, passed([Path(path) for path in arguments[1:]]))
    else:
        problems = [f"{row.key} has no test" for row in rows.values() if row.is_claimed and not row.tests]
    sys.stderr.writelines(f"parity: {problem}\n" for problem in problems)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
