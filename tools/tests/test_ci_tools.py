"""The checks of CI find problems in the document of `meshfold up`,
in dependency lists and in test reports.
"""

import copy
import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tools import check_up, ci_summary

ROOT = Path(__file__).resolve().parents[2]
GOOD: dict[str, Any] = {
    "routes": [
        {"route": f"edge/host/{n}", "reader": "hub", "delivered": 9, "unexplained": 0} for n in range(12)
    ],
    "unexplained": 0,
    "refused": [
        {"node": "outsider", "route": "edge/host/1", "action": "META_READ", "code": "security.grant_denied"}
    ],
    "leader": {"group": "control", "node": "hub", "term": 1, "token": [1, 1]},
    "broker": {"version": "2", "frames_seen": 1000, "plaintext_found": 0, "control_found": 1},
    "why": {
        "event": "a",
        "causes": [{"event": "b", "node": "hub", "causes": [{"event": "c", "node": "edge"}]}],
    },
    "trace": {
        "trace_id": "t",
        "spans": [
            {"service": "hub", "span_id": "1", "parent": None},
            {"service": "edge", "span_id": "2", "parent": "1"},
        ],
    },
}
BAD: dict[str, dict[str, Any]] = {
    "few routes": {"routes": GOOD["routes"][:11]},
    "a route that lost without a reason": {
        "routes": [*GOOD["routes"][:11], {**GOOD["routes"][11], "unexplained": 1}]
    },
    "a route that another node read": {
        "routes": [*GOOD["routes"][:11], {**GOOD["routes"][11], "reader": "edge"}]
    },
    "unexplained": {"unexplained": 1},
    "no refusal": {"refused": []},
    "a refusal for another cause": {
        "refused": [
            {
                "node": "o",
                "route": "r",
                "action": "OWN",
                "code": "mesh.timeout",
                "error": "no grant came in time",
            }
        ]
    },
    "few frames": {"broker": {**GOOD["broker"], "frames_seen": 999}},
    "plaintext": {"broker": {**GOOD["broker"], "plaintext_found": 1}},
    "no control canary": {"broker": {**GOOD["broker"], "control_found": 0}},
    "no leader": {"leader": None},
    "no causes": {"why": {"event": "a", "causes": []}},
    "no trace": {"trace": {"trace_id": None, "spans": []}},
    "a trace of one node": {"trace": {"trace_id": "t", "spans": GOOD["trace"]["spans"][:1]}},
    "a trace without its root": {"trace": {"trace_id": "t", "spans": GOOD["trace"]["spans"][1:]}},
    "a span whose parent is lost": {
        "trace": {
            "trace_id": "t",
            "spans": [*GOOD["trace"]["spans"], {"service": "edge", "span_id": "3", "parent": "9"}],
        }
    },
    "causes elsewhere": {"why": {"event": "a", "causes": [{"event": "b", "node": "hub"}]}},
}


def test_good_run_is_accepted(tmp_path: Path) -> None:
    path = tmp_path / "up.json"
    path.write_text(json.dumps(GOOD))
    assert check_up.main([str(path)]) == 0


@pytest.mark.parametrize("change", BAD.values(), ids=BAD.keys())
def test_bad_run_is_refused(change: dict[str, Any], tmp_path: Path) -> None:
    path = tmp_path / "up.json"
    path.write_text(json.dumps({**copy.deepcopy(GOOD), **change}))
    assert check_up.main([str(path)]) == 1


@pytest.mark.parametrize("content", ["", "building...\n{}", "{"])
def test_anything_but_one_document_is_refused(content: str, tmp_path: Path) -> None:
    path = tmp_path / "up.json"
    path.write_text(content)
    assert check_up.main([str(path)]) == 2


def test_summary_adds_up_both_languages(tmp_path: Path) -> None:
    (tmp_path / "a.xml").write_text(
        '<testsuites><testsuite><testcase classname="a" name="b"/><testcase classname="a" name="c">'
        "<failure/></testcase>"
        '<testcase classname="a" name="d"><skipped message="why"/></testcase></testsuite></testsuites>'
    )
    (tmp_path / "rust.log").write_text("test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured\n")
    assert ci_summary.count(tmp_path) == (4, 1, ["a::d: skipped: why", "rust: an ignored Rust test"])


def test_a_test_that_ran_in_several_stages_counts_once(tmp_path: Path) -> None:
    skipped = '<testcase classname="a" name="b"><skipped message="no engine"/></testcase>'
    (tmp_path / "first.xml").write_text(f"<testsuite>{skipped}</testsuite>")
    (tmp_path / "second.xml").write_text('<testsuite><testcase classname="a" name="b"/></testsuite>')
    assert ci_summary.count(tmp_path) == (1, 0, [])


def write_report(path: Path, *tests: tuple[str, str, float]) -> None:
    """Write a JUnit file with the module, the name and the CPU time of each test."""
    cases = "".join(
        f'<testcase classname="{module}" name="{name}" time="60"><properties>'
        f'<property name="cpu_s" value="{seconds}"/></properties></testcase>'
        for module, name, seconds in tests
    )
    path.write_text(f"<testsuite>{cases}</testsuite>")


def test_summary_names_the_files_that_used_most_cpu_time(tmp_path: Path) -> None:
    write_report(tmp_path / "a.xml", ("few", "a", 3.0), ("many", "a", 2.5), ("many", "b", 2.5))
    assert ci_summary.slowest_files(tmp_path) == [("many", 5), ("few", 3)]


def test_summary_lists_the_tests_of_make_test_that_have_become_slow(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_report(
        tmp_path / "test.xml", ("a", "fast", 0.1), ("a", "grown", 4), (ci_summary.WHOLE_MESH, "b", 9)
    )
    write_report(tmp_path / "test-slow.xml", ("a", "marked", 30))
    assert ci_summary.main([str(tmp_path)]) == 0
    listed = [line for line in capsys.readouterr().out.splitlines() if "::" in line]
    assert listed == ["  4.0 s  a::grown: make it cheaper, or mark it `slow`"]


def test_a_report_has_the_cpu_time_of_a_test_and_its_processes_but_not_their_waiting(tmp_path: Path) -> None:
    busy = "import time\nwhile time.process_time() < 0.3: pass"
    (tmp_path / "test_two.py").write_text(
        "import select, subprocess, sys\n"
        f"def test_busy(): subprocess.run([sys.executable, '-c', {busy!r}], check=True)\n"
        "def test_waiting(): select.select([], [], [], 0.5)\n"
    )
    shutil.copy(ROOT / "conftest.py", tmp_path)
    command = [sys.executable, "-m", "pytest", "-o", f"pythonpath={ROOT}", "--junit-xml=test.xml"]
    subprocess.run(command, cwd=tmp_path, capture_output=True, check=True)
    seconds = {name: seconds for _, name, seconds in ci_summary.cpu_seconds(tmp_path / "test.xml")}
    assert seconds["test_busy"] > 0.25 > seconds["test_waiting"]
