"""The mutation command tells caught, surviving and endless mutants apart, and its table is current."""

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tools.mutants import mutants_of
from tools.mutate import TABLE, draw

ROOT = Path(__file__).parents[2]
SOURCE = """
class Gate:
    @property
    def width(self):
        return 1

    def height(self):
        return 2

    def depth(self):
        return 3

    def open(self, event):
        event.set()

    def check_invariants(self):
        return 4
"""
TEST = """
import threading
from gate import Gate

def test_gate():
    assert Gate().width == 1
    Gate().open(event := threading.Event())
    event.wait()
"""
GATE_TABLE = """
equivalent = { "Gate.depth: return 3 => return 4" = "it is unused" }
gates = [{ file = "gate.py", classes = ["Gate"], tests = ["test_gate.py"] }]
"""


def mutate(folder: Path, test: str) -> subprocess.CompletedProcess[str]:
    for name, text in {"gate.py": SOURCE, "test_gate.py": test, "table.toml": GATE_TABLE}.items():
        (folder / name).write_text(text)
    command = [sys.executable, "-m", "tools.mutate", "--table", "table.toml", "--timeout", "8", "--json"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_ADDOPTS", None)
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_each_outcome_is_counted_separately(tmp_path: Path) -> None:
    ended = mutate(tmp_path, TEST)
    assert ended.returncode == 1, ended.stderr
    report = json.loads(ended.stdout)
    assert {row["name"]: row["outcome"] for row in report["mutants"]} == {
        "Gate.width: return 1 => return 2": "caught",
        "Gate.height: return 2 => return 3": "survived",
        "Gate.open: event.set() => pass": "timeout",
    }
    assert (report["caught"], report["survived"], report["timeout"], len(report["equivalent"])) == (
        1,
        1,
        1,
        1,
    )
    assert (tmp_path / "gate.py").read_text() == SOURCE


@pytest.mark.slow
def test_a_test_that_fails_without_a_fault_gives_no_score(tmp_path: Path) -> None:
    ended = mutate(tmp_path, TEST.replace("== 1", "== 0"))
    assert (ended.returncode, ended.stdout) == (2, "")
    assert "without a fault" in ended.stderr


def test_replacing_an_equivalent_mutant_keeps_the_rest_of_a_draw(tmp_path: Path) -> None:
    (tmp_path / "gate.py").write_text(SOURCE)
    mutants = list(mutants_of(tmp_path / "gate.py", ["Gate"]))
    (first, *others), _ = draw(mutants, 3, 7, {})
    assert draw(mutants, 2, 7, {first.name: "a reason"}) == (others, [first])


def test_the_table_names_classes_and_tests_that_exist() -> None:
    table = tomllib.loads(TABLE.read_text("utf-8"))
    del table["equivalent"]
    for entry in (entry for entries in table.values() for entry in entries):
        defined = re.findall(r"(?m)^(?:class|def|async def) (\w+)", (ROOT / entry["file"]).read_text("utf-8"))
        assert set(entry["classes"]) <= set(defined)
        for test in entry["tests"]:
            file, _, name = test.partition("::")
            assert name.partition("[")[0] in (ROOT / file).read_text("utf-8")
