"""A short run of `tools/kill_workers.py`."""

import json
import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["pipeline", "queue"])
def test_killed_workers_produce_what_one_process_produces(mode: str) -> None:
    command = [
        sys.executable,
        "-m",
        "tools.kill_workers",
        mode,
        "--events",
        "10000",
        "--kills",
        "4",
        "--seed",
        "1",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    found = json.loads(done.stdout)
    assert found["kills"] == 4 and found["outputs"] >= 10_000
