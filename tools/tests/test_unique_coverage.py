"""tools/unique_coverage.py finds what would lose its last test."""

from pathlib import Path

import pytest
from coverage import CoverageData

from tools import unique_coverage


def test_it_lists_the_lines_and_branches_that_no_other_test_covers(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "data"
    source = tmp_path / "a.py"
    source.write_text("def f(a):\n    if a:\n        a += 1\n    if a:\n        a += 2\nf(0)\n")
    data = CoverageData(str(path))
    for test, arcs in {
        "test_kept": [(2, 3), (3, 4)],
        "test_redundant": [(2, 3)],
        "test_needed": [(1, 6), (2, 4), (4, 5)],
    }.items():
        data.set_context(f"test_a.py::{test}|run")
        data.add_arcs({str(source): arcs})
    data.close()
    assert unique_coverage.main(["test_redundant"], path) == 0
    assert unique_coverage.main(["test_redundant", "test_needed"], path) == 1
    assert capsys.readouterr().out.endswith("a.py: 5, 2->4\n")
    with pytest.raises(SystemExit, match="no test .* matches test_typo"):
        unique_coverage.main(["test_typo"], path)
