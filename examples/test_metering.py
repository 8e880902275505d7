"""The metering example agrees with DuckDB after each step, and its guide shows its files."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from connectors.tests.support.real_peers import Database
from integration.example_copy import copy_with_free_ports

METERING = Path(__file__).parent / "applications" / "metering"


@pytest.mark.slow
@pytest.mark.soak_variants
@pytest.mark.parametrize("last_step", ["meter-3 is dead", None], ids=["a dead meter", "all steps"])
def test_all_rows_equal_the_batch_answer_after_each_step(last_step, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    # These programs of PostgreSQL are readable by the user who runs them.
    monkeypatch.setenv("PATH", str(Path(Database(tmp_path).command[0]).parent), prepend=os.pathsep)
    copy_with_free_ports(METERING, tmp_path / "metering")
    command = [sys.executable, str(tmp_path / "metering" / "main.py")]

    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            for shown in (tmp_path / "metering" / "output.txt").read_text().splitlines(keepends=True):
                line = process.stdout.readline()
                assert re.fullmatch(".*".join(map(re.escape, shown.split("…"))), line), line
                if last_step and line.startswith(last_step):
                    return
            assert (process.stdout.read(), process.wait()) == ("", 0)
        finally:
            process.terminate()


def test_the_program_is_short_runs_no_rewind_and_is_in_the_guide() -> None:
    settings = [file.read_text() for file in METERING.glob("*.toml")]
    program = "".join([(METERING / "billing.py").read_text(), *settings])
    assert program.count("\n") <= 150
    assert "rewind" not in (METERING / "main.py").read_text()
    guide = (METERING.parents[2] / "docs/guide/billing.md").read_text("utf-8")
    assert sorted(re.findall(r"^```toml\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)) == sorted(settings)
