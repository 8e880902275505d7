"""Add up the results of the test stages of .ci/run: python -m tools.ci_summary FOLDER

Reads every JUnit file (*.xml) and every log of cargo (*.log) in the folder.
Prints the test files that used most CPU time, the tests of `make test` (test.xml) that have become slow, each
skipped test with its reason, and then `N passed, N failed`. conftest.py records the CPU time of each test.
"""

import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

CARGO = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed; (\d+) ignored", re.MULTILINE)
SLOWEST_FILES_SHOWN = 10
#: A test of `make test` that uses more CPU time should get the marker `slow`.
QUICK_CPU_S_MAX = 1.0
#: The test of a whole mesh is part of `make test` although it is slow.
WHOLE_MESH = "integration.test_whole_mesh"


def outcome(case: ElementTree.Element) -> str:
    """Return `failed`, `passed` or `skipped: REASON`."""
    if case.find("failure") is not None or case.find("error") is not None:
        return "failed"
    skip = case.find("skipped")
    return "passed" if skip is None else f"skipped: {skip.get('message', '')}"


def count(folder: Path) -> tuple[int, int, list[str]]:
    """Return how many tests passed and failed, and a line for each skipped test.

    A test that ran in several stages counts once:
    as failed if it failed in one, as skipped if it ran in none.
    """
    outcomes: dict[str, str] = {}
    for path in sorted(folder.glob("*.xml")):
        for case in ElementTree.parse(path).iter("testcase"):
            name = f"{case.get('classname')}::{case.get('name')}"
            result = outcome(case)
            outcomes[name] = min(outcomes.get(name, result), result)  # failed < passed < skipped
    results = list(outcomes.values())
    passed = results.count("passed")
    failed = results.count("failed")
    skipped = [f"{name}: {result}" for name, result in outcomes.items() if result.startswith("skipped")]
    for path in sorted(folder.glob("*.log")):
        for good, bad, ignored in CARGO.findall(path.read_text(encoding="utf-8", errors="replace")):
            passed += int(good)
            failed += int(bad)
            skipped += [f"{path.stem}: an ignored Rust test"] * int(ignored)
    return passed, failed, skipped


def cpu_seconds(path: Path) -> Iterator[tuple[str, str, float]]:
    """Yield the module, the name and the CPU time of each test in a JUnit file."""
    for case in ElementTree.parse(path).iter("testcase"):
        for recorded in case.iterfind("properties/property[@name='cpu_s']"):
            yield case.get("classname", ""), case.get("name", ""), float(recorded.attrib["value"])


def slowest_files(folder: Path) -> list[tuple[str, int]]:
    """Return the test files that used most CPU time, each with the seconds of all its tests."""
    milliseconds: Counter[str] = Counter()
    for path in sorted(folder.glob("*.xml")):
        for module, _, seconds in cpu_seconds(path):
            milliseconds[module] += round(1000 * seconds)
    return [(name, total // 1000) for name, total in milliseconds.most_common(SLOWEST_FILES_SHOWN)]


def slow_quick_tests(folder: Path) -> list[tuple[str, float]]:
    """Return the tests of `make test` that used too much CPU time, the slowest first."""
    slow = [
        (f"{module}::{name}", seconds)
        for path in folder.glob("test.xml")
        for module, name, seconds in cpu_seconds(path)
        if seconds > QUICK_CPU_S_MAX and module != WHOLE_MESH
    ]
    return sorted(slow, key=lambda test: -test[1])


def main(arguments: list[str]) -> int:
    """Print the summary. Returns 1 if a test failed or none ran."""
    folder = Path(arguments[0])
    sys.stdout.write("test files with the most CPU time:\n")
    for name, total in slowest_files(folder):
        sys.stdout.write(f"{total:5} s  {name}\n")
    slow = slow_quick_tests(folder)
    sys.stdout.write(f"tests of `make test` with more than {QUICK_CPU_S_MAX:g} s of CPU time: {len(slow)}\n")
    for name, seconds in slow:
        sys.stdout.write(f"{seconds:5.1f} s  {name}: make it cheaper, or mark it `slow`\n")
    passed, failed, skipped = count(folder)
    for line in skipped:
        sys.stdout.write(f"{line}\n")
    sys.stdout.write(f"skipped tests: {len(skipped)}\n{passed} passed, {failed} failed\n")
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
