"""The two programs of the alarm guide fail over, in an open mesh and under the rules of the guide."""

import re
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import pytest

import meshfold as mf
from mesh.tests.support.guide_rules import close_with
from meshfold.mesh import LocalMesh

GUIDE = (Path(__file__).parents[3] / "docs/guide/alarms.md").read_text("utf-8")
CONTROLLER, GATEWAY = re.findall(r"^```python3\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
(RULES,) = re.findall(r'rules.write_text\("""(.*?)"""', GUIDE, re.DOTALL)

pytestmark = pytest.mark.slow


@contextmanager
def running(program: str, *arguments: str) -> Generator[None]:
    """Run a program in its own process, and kill it at the end of the block."""
    with subprocess.Popen([sys.executable, "-c", program, *arguments]) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.soak_variants
@pytest.mark.parametrize("owner", ["line-7", "shared"])
def test_the_second_controller_continues_the_alarm(mesh: LocalMesh, owner: str) -> None:
    controller = CONTROLLER.replace("shared/", f"{owner}/")
    too_high = mf.route(f"{owner}/presses/too-high", bool, retention="forever")
    with mesh.node("hub"):
        if owner != "shared":
            close_with(mesh, RULES)
        with mesh.node("panel") as panel, running(GATEWAY):
            changes = panel.stream(too_high).blocking(timeout=40)
            with running(controller, "controller-a"):
                before = next(changes)
            with running(controller, "controller-b"):
                after = next(changes)
    assert (after.key, after.seq, after.value) == ("press-1", before.seq + 1, not before.value)
