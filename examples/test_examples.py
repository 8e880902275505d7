"""Run every example, and compare its output with output.txt, where `…` matches any text."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from integration.jaeger import JaegerServer
from mesh.tests.support.linking import relay_server
from meshfold.mesh import LocalMesh
from meshfold_connectors.conformance.peers import ServerProcess

HERE = Path(__file__).parent
RUN_S = 100
#: Programs that run while the example runs.
BESIDE = {"start/two_processes": "share.py"}
NEEDS_MESH = {
    "start/two_processes",
    "mesh/allow_a_read",
    "mesh/trace_in_jaeger",
    "failover/leader_election",
    "storage/latest_values",
    "actors/network_on_two_nodes",
    "storage/analyse_history",
    "applications/web_shop",
}
NEEDS_JAEGER = {"mesh/trace_in_jaeger"}
SLOW = {
    "devices/dim_a_lamp",
    "library/robot_poses",
    "storage/change_a_schema",
    "storage/analyse_history",
    "start/test_two_nodes",
    "failover/work_queue",
    "failover/rolling_mean",
    "mesh/offline_site",
    "mesh/invite_a_node",
    "mesh/allow_a_read",
    "actors/signed_pack",
    "actors/network_on_two_nodes",
    "applications/web_shop",
}
#: They need recordings, large libraries or a build, and run in `make test-library`.
LIBRARY = {"library/sound_alarm", "library/camera_inference", "actors/rust_actor"}
#: They run in `make test-clients`.
LANGUAGES = {"languages/go", "languages/typescript"}
EXAMPLES = sorted(path.parent.relative_to(HERE).as_posix() for path in HERE.glob("*/*/output.txt"))
FILES = [path for path in HERE.glob("*/*/*") if path.is_file() and path.suffix != ".pyc"]
#: They start many programs, and have tests of their own.
DEPLOYMENTS = {"applications/plant", "applications/fleet", "applications/metering"}


@pytest.fixture
def environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, str]]:
    """An environment without other meshes, and with the commands of this interpreter on the PATH."""
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    yield dict(os.environ)


def command(folder: Path) -> list[str]:
    """Return the command that runs an example."""
    if (folder / "run.sh").exists():
        return [str(folder / "run.sh"), str(ServerProcess.free_port())]
    (script,) = [folder / name for name in ("main.py", "read.py") if (folder / name).exists()]
    return [sys.executable, str(script)]


def pattern(expected: str) -> str:
    """Convert the expected output to a regular expression."""
    return ".*?".join(re.escape(part) for part in expected.split("…"))


def marked(name: str) -> Any:
    """Mark an example that needs Jaeger: it runs only where Jaeger has been built."""
    if name in SLOW:
        return pytest.param(name, marks=pytest.mark.slow)
    return pytest.param(name, marks=pytest.mark.deploy) if name in NEEDS_JAEGER else name


@pytest.mark.parametrize(
    "name", [marked(name) for name in EXAMPLES if name not in (*LIBRARY, *LANGUAGES, *DEPLOYMENTS)]
)
@pytest.mark.covers("M127")
def test_the_example_prints_what_it_shows(name: str, environment: dict[str, str], tmp_path: Path) -> None:
    folder = HERE / name
    with ExitStack() as stack:
        if name in NEEDS_MESH:
            mesh = stack.enter_context(LocalMesh(tmp_path / "state"))
            stack.enter_context(mesh.node("hub"))
            # The demo of `meshfold up` has such a node.
            mesh.node("outsider", granted=False)
        if name in NEEDS_JAEGER:
            jaeger = stack.enter_context(JaegerServer(tmp_path))
            environment["OTEL_EXPORTER_OTLP_ENDPOINT"] = jaeger.otlp_url
            environment["JAEGER_URL"] = jaeger.query_url
        if name in BESIDE:
            beside = subprocess.Popen([sys.executable, str(folder / BESIDE[name])], env=environment)
            stack.callback(beside.wait, RUN_S)
            stack.callback(beside.terminate)
        done = subprocess.run(
            command(folder),
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=RUN_S,
            check=False,
        )
    assert done.returncode == 0, done.stderr
    expected = (folder / "output.txt").read_text(encoding="utf-8")
    assert re.fullmatch(pattern(expected), done.stdout), done.stdout + done.stderr


@pytest.mark.slow
def test_the_shop_prints_the_same_with_faststream(environment: dict[str, str], tmp_path: Path) -> None:
    with relay_server(tmp_path, "-js", "-sd", str(tmp_path)) as url:
        done = subprocess.run(
            command(HERE / "applications/web_shop" / "with_faststream"),
            env=environment | {"NATS_URL": url},
            capture_output=True,
            text=True,
            timeout=RUN_S,
            check=False,
        )
    assert done.stdout == (HERE / "applications/web_shop" / "output.txt").read_text(encoding="utf-8"), (
        done.stderr
    )


def test_the_shop_is_no_longer_than_with_faststream() -> None:
    def lines(*names: str) -> int:
        texts = [(HERE / "applications/web_shop" / name).read_text(encoding="utf-8") for name in names]
        return sum(bool(line.strip()) for text in texts for line in text.splitlines())

    assert lines("routes.py", "web.py", "pricing.py") <= lines(
        "with_faststream/web.py", "with_faststream/pricing.py"
    )


def test_an_example_is_short() -> None:
    for path in FILES:
        is_deployment = path.parent.relative_to(HERE).as_posix() in DEPLOYMENTS
        lines_max = 120 if is_deployment else 80 if path.suffix == ".go" else 60
        assert path.read_text(encoding="utf-8").count("\n") <= lines_max, path


def test_no_example_has_an_internal_address() -> None:
    """Users write and see OWNER/FAMILY/STREAM, and give permissions in rules."""
    internal = re.compile(
        r"\b(read|write|state|query)\.(\*|logical|raw|bulk|internal|shadow|ephemeral)\.|Capability"
    )
    for path in FILES:
        assert not internal.search(path.read_text(encoding="utf-8")), path
