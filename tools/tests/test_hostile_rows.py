"""Every row of hostile input has a test that always has to pass."""

import tomllib
from pathlib import Path

import pytest

from tools import hostile_rows, parity
from tools.parity import passed


def test_a_test_of_an_unknown_row_is_an_error() -> None:
    source = {"rows": {"HW1": {"input": "a", "expect": "b"}}}
    with pytest.raises(SystemExit, match="HW2"):
        hostile_rows.table(source, [parity.Test("test_what", "mesh/tests/test_a.py", ["HW2"])])


def test_a_row_needs_a_test_that_passed(tmp_path: Path) -> None:
    source = {"rows": {name: {"input": "a", "expect": "b"} for name in ("HW1", "HW2")}}
    rows = hostile_rows.table(
        source, [parity.Test("test_what", "mesh/tests/test_a.py", ["M1", "HW1", "HW2"])]
    )
    results = tmp_path / "results.xml"
    results.write_text('<testsuite><testcase name="test_what"><failure/></testcase></testsuite>')
    assert len(hostile_rows.unproven(rows, passed([results]))) == 2
    results.write_text('<testsuite><testcase name="test_what"/></testsuite>')
    assert hostile_rows.unproven(rows, passed([results])) == []


@pytest.mark.slow
def test_the_table_has_every_row_once_and_a_test_for_each() -> None:
    names = list(tomllib.loads(hostile_rows.SOURCE.read_text("utf-8"))["rows"])
    counts = (("HW", 40), ("HG", 26), ("HK", 15), ("HS", 10), ("HF", 10))
    expected = [f"{kind}{number}" for kind, last in counts for number in range(1, last + 1)]
    # A copied folder is two lives of one node: that is HK10.
    expected.remove("HF8")
    assert names == expected
    assert hostile_rows.main([]) == 0
