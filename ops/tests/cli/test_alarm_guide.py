"""The two programs of the alarm guide run in an open mesh, and the alarm fails over."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

import meshfold as mf

GUIDE = (Path(__file__).parents[3] / "docs/guide/alarms.md").read_text("utf-8")
CONTROLLER, GATEWAY = re.findall(r"^```python3\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
TOO_HIGH = mf.route("shared/presses/too-high", bool, retention="forever")

pytestmark = pytest.mark.slow


@contextmanager
def running(program: str, *arguments: str) -> Generator[None]:
    """Run a program in its own process, and kill it at the end of the block."""
    with subprocess.Popen([sys.executable, "-c", program, *arguments]) as process:
        try:
            yield
        finally:
            process.kill()


def test_the_second_controller_continues_the_alarm(mesh: mf.LocalMesh) -> None:
    with mesh.node("hub") as hub, running(GATEWAY):
        changes = hub.stream(TOO_HIGH).blocking(timeout=40)
        with running(CONTROLLER, "controller-a"):
            before = next(changes)
        with running(CONTROLLER, "controller-b"):
            after = next(changes)
    assert (after.key, after.seq, after.value) == ("press-1", before.seq + 1, not before.value)
