"""List the code that only some tests cover, from the last run of `make coverage`.

python -m tools.unique_coverage PATTERN...  exit with 1 if the tests that match cover a line or branch
                                            that no other test does

A pattern is a regular expression for a part of a test's id, such as `test_queues.py::test_a_job`. `12->15` is
a branch between two lines. Only the bodies of functions count, because the rest of a module runs in whichever
test imports it first. Code that runs in other processes is not measured.
"""

import ast
import os
import re
import sys
from pathlib import Path

from coverage import CoverageData

DATA = Path(__file__).resolve().parent.parent / "target/coverage/data"


def function_lines(path: str) -> set[int]:
    """Return the numbers of the lines of a file that are in the body of a function."""
    return {
        line
        for node in ast.walk(ast.parse(Path(path).read_bytes()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        for line in range(max(node.body[0].lineno, node.lineno + 1), (node.end_lineno or 0) + 1)
    }


def unique(data: CoverageData, pattern: str) -> dict[str, list[str]]:
    """Return the lines and branches of each file that only the tests with this pattern cover."""

    def arcs(contexts: str) -> dict[str, set[tuple[int, int]]]:
        data.set_query_contexts([contexts])
        return {path: set(data.arcs(path) or ()) for path in sorted(data.measured_files())}

    others = arcs(f"^(?!.*(?:{pattern}))")
    lines_by_file: dict[str, list[str]] = {}
    for path, own in arcs(pattern).items():
        if not (only := own - others[path]):
            continue
        counted = function_lines(path)
        # A negative number is the entry or exit of a function.
        known = {line for arc in others[path] for line in arc}
        lines = {line for arc in only for line in arc if line in counted} - known
        branches = [
            f"{start}->{end if end > 0 else 'exit'}"
            for start, end in sorted(only)
            if start in counted and not lines & {start, end}
        ]
        if lines or branches:
            lines_by_file[path] = [*map(str, sorted(lines)), *branches]
    return lines_by_file


def main(patterns: list[str], path: Path = DATA) -> int:
    """Print what only these tests cover."""
    if not patterns or not path.exists():
        raise SystemExit("run `make coverage`, and then: python -m tools.unique_coverage PATTERN...")
    data = CoverageData(str(path))
    data.read()
    for pattern in patterns:
        if not any(re.search(pattern, context) for context in data.measured_contexts()):
            raise SystemExit(f"no test of the last `make coverage` matches {pattern}")
    lines_by_file = unique(data, "|".join(patterns))
    for file, places in lines_by_file.items():
        sys.stdout.write(f"{os.path.relpath(file)}: {', '.join(places)}\n")
    return 1 if lines_by_file else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
