"""Health checks of a real process, while its NATS server is killed and restarted."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from integration.health_pages import address_in, ask
from integration.machines import RUN_S
from meshfold_mesh.node.local_mesh import LocalMesh


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[LocalMesh, Any, Path]]:
    """A mesh whose hub runs as `meshfold node run`, and the file with its output."""
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    errors = tmp_path / "hub.err"
    with LocalMesh(tmp_path / "state") as mesh, errors.open("wb") as log:
        command = ["node", "run", "--state-dir", str(mesh.state_dir), "--name", "hub", "--app", "sampler"]
        process = subprocess.Popen(
            [sys.executable, "-m", "meshfold", *command, "--health-listen", "127.0.0.1:0"],
            stdout=subprocess.DEVNULL,
            stderr=log,
        )
        yield mesh, process, errors
        process.kill()
        process.wait()


@pytest.mark.slow
def test_a_node_is_ready_while_its_events_can_move(
    hub: tuple[LocalMesh, Any, Path], until: Callable[..., Any]
) -> None:
    mesh, process, errors = hub
    address = until(lambda: address_in(errors.read_text()), "the address of health")
    until(lambda: ask(address, "/readyz")[0] == 200, "readiness")
    assert ask(address, "/healthz/startup")[0] == 200
    command = [sys.executable, "-m", "meshfold", "node", "health", "--health-listen", address]
    assert subprocess.run(command, check=False, capture_output=True).returncode == 0
    assert mesh.server is not None
    os.kill(mesh.server.pid, signal.SIGKILL)
    until(lambda: ask(address, "/readyz")[0] == 503, "no readiness without a broker")
    assert subprocess.run(command, check=False, capture_output=True).returncode == 1
    assert ask(address, "/livez")[0] == 200
    mesh.restart_server()
    until(lambda: ask(address, "/readyz")[0] == 200, "readiness with the broker back")
    _, metrics = ask(address, "/metrics")
    assert 'meshfold_route_messages_total{dir="out",node="hub",route="hub/host/cpu"}' in metrics
    process.send_signal(signal.SIGTERM)
    assert process.wait(RUN_S) == 0, errors.read_text()
