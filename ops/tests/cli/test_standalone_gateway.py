"""A gateway whose routes are all local runs without a mesh."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

import meshfold as mf
from meshfold.connectors.conformance import ServerProcess
from meshfold.core.errors import WiringError
from meshfold.mesh import LocalMesh
from meshfold.testing import SimulatedMesh
from meshfold_connectors.conformance.harness import until
from meshfold_mesh.member.config.settings import NodeSettings
from meshfold_mesh.member.context import Context
from meshfold_mesh.node.standalone import open_standalone
from meshfold_ops.cli.app import build_app

pytestmark = pytest.mark.slow

MESHFOLD = [sys.executable, "-m", "meshfold"]
FILE = """
format = "meshfold-network/1"
name = "line"
connections = [{ source = "parts", sink = "minute.in" }, { source = "minute.out", sink = "sums" }]
routes.parts = { address = "press/line/parts", schema = "int", local = true }
routes.sums = { address = "press/line/sums", schema = "int", local = true }
actors.minute = { use = "window", config = { width = "1m", aggregate = "sum" } }
[sources.counter]
use = "file"
into = "parts"
config.folder = "in"
config.pattern = "*.jsonl"
config.every = "50ms"
config.fields = { value = "v", time = "t", time_unit = "s" }
[sinks.history]
use = "parquet"
of = "sums"
linger = "10ms"
config.folder = "out"
"""


@contextmanager
def running(folder: Path, port: int) -> Generator[None]:
    words = ["network", "run", "line.toml", "--config=health.toml"]
    (folder / "health.toml").write_text(f'node.health_listen = "127.0.0.1:{port}"')
    with subprocess.Popen([*MESHFOLD, *words], cwd=folder) as process:
        try:
            yield
        finally:
            process.kill()


def is_ready(port: int) -> bool:
    try:
        return httpx.get(f"http://127.0.0.1:{port}/readyz", trust_env=False).is_success
    except httpx.TransportError:
        return False


async def test_it_is_ready_and_continues_after_a_kill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))

    def sums() -> list[int]:
        files = sorted((tmp_path / "out").rglob("*.parquet"))
        return sorted(value for file in files for value in pq.read_table(file)["value"].to_pylist())

    def append(*rows: tuple[int, int]) -> None:
        with (tmp_path / "in/a.jsonl").open("a") as file:
            file.writelines(f'{{"t": {start_s + second}, "v": {value}}}\n' for second, value in rows)

    start_s = (int(time.time()) // 60 - 10) * 60
    port = ServerProcess(tmp_path).port
    (tmp_path / "line.toml").write_text(FILE)
    (tmp_path / "in").mkdir()
    append((0, 1), (1, 2), (70, 30))
    with running(tmp_path, port):
        await until(lambda: sums() == [3] and is_ready(port))
    append((71, 40), (130, 0))
    with running(tmp_path, port):
        await until(lambda: len(sums()) > 1)
    assert sums() == [3, 70]
    rows = pq.read_table(min((tmp_path / "out").rglob("*.parquet"))).to_pylist()
    assert rows[0]["window_start"].timestamp() == start_s

    # Its own mesh lets commands reach it, and afterwards it continues without that.
    def has_consumers() -> bool:
        listed = subprocess.run([*MESHFOLD, "consumer", "ls"], capture_output=True, text=True, check=False)
        return "history" in listed.stdout

    state = tmp_path / ".meshfold/line"
    with subprocess.Popen([*MESHFOLD, "up", "--empty", "--state-dir", state]) as mesh:  # noqa: ASYNC220
        try:
            await until((state / "context.json").exists)
            await until(Context.running)
            append((131, 500), (190, 0))
            with running(tmp_path, port):
                await until(lambda: len(sums()) > 2 and has_consumers())
        finally:
            mesh.terminate()
    append((191, 6000), (250, 0))
    with running(tmp_path, port):
        await until(lambda: len(sums()) > 3 and is_ready(port))
    assert sums() == [3, 70, 500, 6000]


def run(*words: object) -> str:
    arguments = ["network", "run", *map(str, words), "--for", "100ms"]
    result = CliRunner().invoke(build_app(), arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def test_what_needs_a_mesh_says_so(tmp_path: Path) -> None:
    file = tmp_path / "line.toml"
    file.write_text(FILE.replace(", local = true", "", 1))
    with pytest.raises(WiringError, match=r"routes\.parts: .* needs a mesh; set `local = true`, or .*--node"):
        run(file)
    assert not (tmp_path / ".meshfold").exists()


def test_it_starts_its_saved_version_if_the_file_is_damaged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "line.toml"
    route = 'routes.a = { address = "press/line/a", schema = "int", local = true }'
    file.write_text(f'format = "meshfold-network/1"\nname = "line"\n{route}')
    run(file)
    file.write_text(file.read_text()[:-1])
    assert "is not applied" in run(file) + caplog.text


def test_a_gateway_with_a_folder_of_a_mesh_stays_in_it(mesh: LocalMesh, tmp_path: Path) -> None:
    file = tmp_path / "line.toml"
    route = 'routes.a = { address = "operator/line/a", schema = "int", local = true }'
    file.write_text(f'format = "meshfold-network/1"\nname = "line"\n{route}')
    with mesh.node("hub"):
        assert "without a mesh" not in run(file, "--state-dir", mesh.state_dir)
    assert "without a mesh" in run(file, "--state-dir", tmp_path / "own")


async def test_it_outlasts_its_grant_and_its_identity(
    simulated_mesh: SimulatedMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts = mf.route("press/line/counts", int, retention="7d", local=True)
    handled: list[int] = []
    problems: list[object] = []

    async def host(_: mf.Node, stop: asyncio.Event) -> None:
        with monkeypatch.context() as short:
            for name in ("IDENTITY_MS", "GRANT_MS"):
                short.setattr(f"meshfold_mesh.member.enrolment.local_enrolment.{name}", 60_000)
            node = open_standalone(tmp_path / "state", NodeSettings())
        async with node:
            node.on(counts, name="count")(handled.append)
            for number in range(3):
                await asyncio.sleep(3 * 3600 * number)
                await node.publish(counts, number)
            await asyncio.sleep(20)
            problems.append((await node.diagnostics.report()).problems)

    await simulated_mesh.start(("host", host))
    for _ in range(3):
        await simulated_mesh.skip("4h")
    await simulated_mesh.advance(30)
    assert handled == [0, 1, 2] and problems == [[]]
