"""What a new user runs first: `meshfold new app`, the console, and the example notebook."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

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
    service = ("node", "run", "--dir", tmp_path / "state", "--name", "sensor", "--app", "sensor:app")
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


def open_feed(link: str) -> Any:
    """Log in with a link, and return the feed of the mesh after it has named the node `edge`."""
    base, token = link.split("#/login/")
    fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
    with fetch(
        urllib.request.Request(f"{base}api/login", b"", {"authorization": f"Bearer {token}"})
    ) as answer:
        headers = {"authorization": f"Bearer {json.load(answer)['key']}"}
    feed = fetch(urllib.request.Request(f"{base}api/feeds/mesh", headers=headers))
    assert any(b"status/edge" in line for line in feed)
    return feed


@pytest.mark.slow
def test_up_and_ui_serve_the_console_and_stop_with_a_page_open(
    up: Callable[..., Any], until: Callable[..., Any]
) -> None:
    mesh = up("--ui")
    link = until(lambda: re.search(r"console: (\S+)\n", mesh.errors()), "the link")[1]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [*MESHFOLD, "ui", "--json"], env=mesh.environment, stdout=pipe, stderr=pipe, text=True
    ) as ui:
        try:
            feed = open_feed(json.loads(ui.stdout.readline())["url"])
        finally:
            ui.terminate()
        with feed:
            assert "Traceback" not in ui.communicate()[1] and ui.returncode == 0
    with open_feed(link):
        mesh.ctrl_c()
        assert mesh.finish()[0] == 0 and "Traceback" not in mesh.errors()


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
    graph, *tables = (one["data"] for one in outputs if "data" in one)
    assert "kiln-7/thermal/celsius" in "".join(graph["text/markdown"])
    for table, text in zip(tables, ("871.5", "873.0", "871.5", "smooth"), strict=True):
        assert text in "".join(table["text/html"])
