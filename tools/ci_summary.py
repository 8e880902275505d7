"""Add up the results of the test stages of .ci/run: python -m tools.ci_summary FOLDER

Reads every JUnit file (*.xml) and every log of cargo (*.log) in the folder.
Prints the test files that took longest, each skipped test with its reason, and then `N passed, N failed`.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

CARGO = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed; (\d+) ignored", re.MULTILINE)
SLOWEST_FILES_SHOWN = 10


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


def slowest_files(folder: Path) -> list[tuple[str, int]]:
    """Return the test files that took longest, each with the seconds of all its tests."""
    milliseconds: Counter[str] = Counter()
    for path in sorted(folder.glob("*.xml")):
        for case in ElementTree.parse(path).iter("testcase"):
            milliseconds[case.get("classname", "")] += round(1000 * float(case.get("time", "0")))
    return [(name, total // 1000) for name, total in milliseconds.most_common(SLOWEST_FILES_SHOWN)]


def main(arguments: list[str]) -> int:
    """Print the summary. Returns 1 if a test failed or none ran."""
    folder = Path(arguments[0])
    sys.stdout.write("slowest test files:\n")
    for name, seconds in slowest_files(folder):
        sys.stdout.write(f"{seconds:5} s  {name}\n")
    passed, failed, skipped = count(folder)
    for line in skipped:
        sys.stdout.write(f"{line}\n")
    sys.stdout.write(f"skipped tests: {len(skipped)}\n{passed} passed, {failed} failed\n")
    return 1 if failed or not passed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
