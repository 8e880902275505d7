"""Generate docs/contributing/parity.md from docs/contributing/parity.toml and the markers of the
tests, or check it.

python -m tools.parity                        write the table
python -m tools.parity --check                exit with 1 if the table is outdated
python -m tools.parity --results XML [XML...] exit with 1 if no test of a working row passed in these runs

A marker names the rows that a test covers: `@pytest.mark.covers("M36", "M37")`. A row counts as working
only if it has such a test that always has to pass. The letter of a row says which system it comes from.
"""

import ast
import runpy
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from meshfold_actors.reflow.components import COMPONENTS
from meshfold_actors.reflow.library import COVERED, IMPORTED

ROOT = Path(__file__).resolve().parent.parent
SOURCE = ROOT / "docs/contributing/parity.toml"
TARGET = ROOT / "docs/contributing/parity.md"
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
MEDIA = ROOT / "library/media/src/meshfold_media/reflow.py"
STATES = ("works", "works in one process", "partly", "elsewhere", "not yet")
TESTS_SHOWN_MAX = 3
Function = ast.FunctionDef | ast.AsyncFunctionDef
HEAD = """# Parity, row by row

This table lists the features of the systems that Meshfold follows, their names in Meshfold, and the tests
that prove them. A row can only say `works` if it has a test that always has to pass, and CI checks that the
test passed, unless the row names another target. A row that says `not yet` is missing from Meshfold.
A row that says `works in one process` does not hold between nodes, and names the alternative if there is one.

Rows that begin with M are features of manyfold, and rows with R those of reflow.

`tools/parity.py` generates this page from `docs/contributing/parity.toml` and the markers of the tests.

"""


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
    def state(self) -> str:
        """The state of the row in the table."""
        sure = [test for test in self.tests if test.sure]
        if sure and self.lacks:
            limit = f". It works in one process: {self.one_process}" if self.one_process else ""
            return f"partly: {self.lacks}{limit}"
        if sure:
            return f"works in one process: {self.one_process}" if self.one_process else "works"
        return f"elsewhere: {self.elsewhere}" if self.elsewhere else "not yet"


def rows_of(node: Function) -> list[str]:
    """Return the keys of the rows that the markers of a test name."""
    return [
        str(ast.literal_eval(row))
        for mark in node.decorator_list
        if isinstance(mark, ast.Call) and ast.unparse(mark.func) == "pytest.mark.covers"
        for row in mark.args
    ]


def place(key: str) -> tuple[str, int]:
    """Return the letter and the number of a row, to sort by."""
    return key[0], int(key[1:])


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
    """Return the rows by key, with their tests.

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
            rows[key].tests.append(test)
    return rows


def text(source: dict[str, Any], rows: dict[str, Row]) -> str:
    """Return the document."""
    states = [row.state.partition(":")[0] for row in rows.values()]
    counts = ", ".join(f"{states.count(kind)} {kind}" for kind in STATES)
    out = [HEAD, f"{len(rows)} rows: {counts}.\n"]
    sections = source["sections"]
    for key in sorted(rows, key=place):
        row = rows[key]
        if key in sections:
            out.append(
                f"\n## {sections[key]}\n\n| row | feature | API | state | tests |\n|---|---|---|---|---|\n"
            )
        sure = [test for test in row.tests if test.sure]
        shown = "<br>".join(f"`{test.name}`" for test in sure[:TESTS_SHOWN_MAX])
        more = f" and {len(sure) - TESTS_SHOWN_MAX} more" if len(sure) > TESTS_SHOWN_MAX else ""
        more += "<br>(in `make test-library`, not in CI)" if row.is_heavy else ""
        out.append(f"| {key} | {row.title} | {row.api} | {row.state} | {shown}{more} |\n")
    return "".join(out)


def component_states() -> dict[str, list[str]]:
    """Return the templates of reflow by their state."""
    media = runpy.run_path(str(MEDIA))
    # It is in one of reflow's packs, and not among the 248.
    del media["IMPORTED"]["sdf_marching_cubes"]
    states: dict[str, list[str]] = {}
    for name, component in (COMPONENTS | IMPORTED).items():
        states.setdefault(f"works: imported as `{component.template}`", []).append(name)
    for name, fields in media["IMPORTED"].items():
        states.setdefault(f"works: imported as `{fields['template']}` (meshfold-media)", []).append(name)
    return {
        **states,
        **{f"covered by {what}": names.split() for what, names in COVERED.items()},
        **{f"covered by {what} (meshfold-media)": names.split() for what, names in media["COVERED"].items()},
        **{f"missing: {why}": names.split() for why, names in media["MISSING"].items()},
    }


def components() -> str:
    """Return the section with each template of reflow."""
    states = component_states()
    imported, covered, missing = (
        sum(len(names) for state, names in states.items() if state.startswith(kind))
        for kind in ("works", "covered", "missing")
    )
    head = (
        f"\n## Each template of reflow\n\nOf {imported + covered + missing},"
        f" the importer maps {imported}. "
        f"{covered} are covered, and must be rebuilt by hand. {missing} are missing."
        " Names are without `tpl_`.\n\n"
        "| templates | state |\n|---|---|\n"
    )
    return head + "".join(f"| {', '.join(names)} | {state} |\n" for state, names in states.items())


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
        if row.state.startswith(("works", "partly"))
        and not row.is_heavy
        and not any(test.name in good for test in row.tests)
    ]


def main(arguments: list[str]) -> int:
    """Write the document, or check it."""
    source = tomllib.loads(SOURCE.read_text(encoding="utf-8"))
    rows = table(source, list(tests()))
    if arguments[:1] == ["--results"]:
        problems = unproven(rows, passed([Path(path) for path in arguments[1:]]))
        sys.stderr.writelines(f"parity: {problem}\n" for problem in problems)
        return 1 if problems else 0
    wanted = text(source, rows) + components()
    if arguments == ["--check"]:
        if not TARGET.exists() or TARGET.read_text(encoding="utf-8") != wanted:
            sys.stderr.write("parity: docs/contributing/parity.md is outdated: run python -m tools.parity\n")
            return 1
        return 0
    TARGET.write_text(wanted, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
