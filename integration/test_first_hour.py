"""What a new user runs first: `meshfold new app`, and the example notebook."""

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from meshfold_mesh.node.local_mesh import LocalMesh

MESHFOLD = (sys.executable, "-m", "meshfold")
NOTEBOOK = Path(__file__).parent.parent / "examples/notebook.ipynb"


def run(*command: str | Path, cwd: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_a_new_app_is_not_overwritten(tmp_path: Path) -> None:
    """`make test-install` runs its tests."""
    assert run(*MESHFOLD, "new", "app", cwd=tmp_path).returncode == 0
    (tmp_path / "app/sensor.py").write_text("mine")
    assert run(*MESHFOLD, "new", "app", cwd=tmp_path).returncode == 2
    assert (tmp_path / "app/sensor.py").read_text() == "mine"


@pytest.mark.slow
def test_a_new_app_runs_in_both_ways_and_stops_on_sigterm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    assert run(*MESHFOLD, "new", "app", cwd=tmp_path).returncode == 0
    start = partial(subprocess.Popen, cwd=tmp_path / "app", stdout=subprocess.PIPE, text=True)
    service = ("node", "run", "--state-dir", tmp_path / "state", "--name", "sensor", "--app", "sensor:app")
    with (
        LocalMesh(tmp_path / "state") as mesh,
        mesh.node("hub"),
        start((Path(sys.executable).with_name("meshfold"), *service)) as sensor,
        start(
            (sys.executable, "monitor.py"),
            env=os.environ | {"MESHFOLD_CONTEXT": str(tmp_path / "state/context.json")},
        ) as monitor,
    ):
        try:
            assert monitor.stdout.readline().endswith(" C\n")
        finally:
            sensor.terminate()
            monitor.terminate()
        assert (sensor.wait(), monitor.wait()) == (0, 0)


@pytest.mark.slow
def test_the_example_notebook_runs_in_jupyter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("MESHFOLD_CONTEXTS", "IPYTHONDIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path / name))
    copy = tmp_path / NOTEBOOK.name
    copy.write_bytes(NOTEBOOK.read_bytes())
    with LocalMesh(tmp_path / "state") as mesh, mesh.node("hub"):
        done = run(Path(sys.executable).with_name("jupyter-execute"), "--inplace", copy, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    outputs = [one for cell in json.loads(copy.read_text())["cells"] for one in cell.get("outputs", ())]
    _, *tables = (one["data"] for one in outputs if "data" in one)
    for table, text in zip(tables, ("873.0", "871.5"), strict=True):
        assert text in "".join(table["text/html"])
