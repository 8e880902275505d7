"""Every test that a page of the manual names exists."""

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
GUARANTEES = ROOT / "docs/concepts/reliability.md"
FOLDERS = (
    "core/tests",
    "actors/tests",
    "security/tests",
    "consensus/tests",
    "mesh/tests",
    "connectors/tests",
    "ops/tests",
    "helm/tests",
    "testing/tests",
    "tools/tests",
    "integration",
)


@cache
def known_tests() -> set[str]:
    return {
        name
        for folder in FOLDERS
        for path in (ROOT / folder).rglob("test_*.py")
        for name in re.findall(r"def (test_\w+)", path.read_text())
    }


@pytest.mark.parametrize(
    "page",
    [
        "concepts/reliability.md",
        "concepts/security.md",
        "contributing/security-claims.md",
        "reference/compatibility.md",
    ],
)
def test_a_page_names_tests_that_exist(page: str) -> None:
    named = set(re.findall(r"`(test_\w+)`", (ROOT / "docs" / page).read_text()))
    assert named - known_tests() == set()


def test_no_test_of_a_guarantee_or_a_claim_is_left_to_make_soak() -> None:
    pages = (GUARANTEES, ROOT / "docs/contributing/security-claims.md")
    named = {name for page in pages for name in re.findall(r"`(test_\w+)`", page.read_text())}
    long_runs = {
        name
        for folder in FOLDERS
        for path in (ROOT / folder).rglob("test_*.py")
        for name in re.findall(r"(?ms)^@pytest.mark.soak\(.*?def (test_\w+)", path.read_text())
    }
    assert long_runs
    assert named & long_runs == set()


def test_every_security_claim_names_a_test() -> None:
    text = (ROOT / "docs/contributing/security-claims.md").read_text()
    rows = [line for line in text.splitlines() if line.startswith("| ") and not line.startswith("| claim")]
    assert len(rows) >= 20
    assert [row for row in rows if "`test_" not in row] == []


def test_every_guarantee_names_its_exceptions_and_a_test() -> None:
    text, _ = GUARANTEES.read_text().split("\n## Behaviour under failures\n")
    guarantees = text.split("\n### ")[1:]
    assert guarantees
    for guarantee in guarantees:
        assert "**Exceptions**\n\n- " in guarantee
        assert "**Tests:** `test_" in guarantee


def test_the_failure_tables_name_files_and_rust_tests_that_exist() -> None:
    comments = " ".join(re.findall(r"<!--(.*?)-->", GUARANTEES.read_text()))
    named = set(re.findall(r"`([^`]+)`", comments)) - known_tests()
    rust = "".join(path.read_text() for path in (ROOT / "consensus").rglob("*.rs"))
    assert named
    assert [name for name in named if f"fn {name}(" not in rust and not (ROOT / name).is_file()] == []
