"""The table of features can only say that a feature works if a test proves it."""

import re
import tomllib
from pathlib import Path

import pytest

from tools import parity

SOURCE = {
    "rows": {
        "M1": {"title": "One", "api": "`a`"},
        "M2": {"title": "Two", "api": "`b`", "lacks": "half of it"},
        "M3": {"title": "Three", "api": "`c`", "elsewhere": "another project"},
        "M4": {"title": "Four", "api": "`d`"},
        "R2": {"title": "Five", "api": "`e`", "one_process": "use `f`"},
    },
}
CODE = """
import pytest
@pytest.mark.covers("M1", "M2", "HW9")
def test_holds(): ...
@pytest.mark.covers("M4")
@pytest.mark.skipif(True, reason="never")
def test_is_skipped(): ...
class TestX:
    @pytest.mark.covers("M1")
    async def test_again(self): ...
def test_covers_nothing(): ...
@pytest.mark.covers("R2")
def test_actors_hold(): ...
"""


@pytest.fixture
def rows(tmp_path: Path) -> dict[str, parity.Row]:
    (tmp_path / "core/tests").mkdir(parents=True)
    (tmp_path / "core/tests/test_a.py").write_text(CODE)
    return parity.table(SOURCE, list(parity.tests(tmp_path)))


def test_a_row_has_the_tests_that_always_have_to_pass(rows: dict[str, parity.Row]) -> None:
    assert {key: [test.name for test in row.tests] for key, row in rows.items() if row.is_claimed} == {
        "M1": ["test_holds", "test_again"],
        "M2": ["test_holds"],
        "M4": [],
        "R2": ["test_actors_hold"],
    }


def test_a_test_of_an_unknown_row_is_an_error() -> None:
    with pytest.raises(SystemExit, match="M9"):
        parity.table(SOURCE, [parity.Test("test_what", "core/tests/test_a.py", ["M9"])])


def test_a_claim_needs_a_test_that_passed(rows: dict[str, parity.Row], tmp_path: Path) -> None:
    results = tmp_path / "results.xml"
    results.write_text(
        '<testsuite><testcase name="test_holds[a]"/><testcase name="test_holds[b]"><failure/></testcase>'
        '<testcase name="test_again"/><testcase name="test_actors_hold"/></testsuite>'
    )
    assert parity.unproven(rows, parity.passed([results])) == [
        f"{key} is claimed, and none of its tests passed" for key in ("M2", "M4")
    ]


def test_the_table_of_this_repository_has_every_row_once() -> None:
    source = tomllib.loads(parity.SOURCE.read_text("utf-8"))
    keys = list(source["rows"])
    assert keys == sorted(keys, key=lambda key: (key[0], int(key[1:])))
    numbers = [int(key[1:]) for key in keys if key.startswith("M")]
    ranges = ((1, 21), (30, 42), (50, 61), (70, 80), (90, 102), (110, 118), (120, 128), (130, 132))
    assert numbers == [number for first, last in ranges for number in range(first, last + 1)]
    assert len(numbers) == 91


def test_the_table_accounts_for_every_template_of_reflow() -> None:
    rows = tomllib.loads(parity.SOURCE.read_text("utf-8"))["rows"]
    counts = [re.match(r"(\d+) (of reflow's 248 )?templates", row["title"]) for row in rows.values()]
    assert sum(int(count[1]) for count in counts if count) == 248


@pytest.mark.slow
def test_every_claimed_row_has_a_test() -> None:
    assert parity.main([]) == 0
