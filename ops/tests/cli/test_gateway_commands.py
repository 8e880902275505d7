"""`meshfold new gateway` writes one that can be checked, probed, run as the app of a node, and installed."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from typer.testing import CliRunner

from meshfold.connectors.conformance import ServerProcess
from meshfold.core.errors import WiringError
from meshfold.mesh import LocalMesh
from meshfold_connectors.conformance.harness import until
from meshfold_ops.cli.app import build_app
from meshfold_ops.deploy.systemd import node_unit

pytestmark = pytest.mark.slow


def command(*words: object, code: int = 0) -> str:
    result = CliRunner().invoke(build_app(), list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def test_check_lists_what_the_new_gateway_needs_and_its_unit_may_write_that(tmp_path: Path) -> None:
    command("new", "gateway", tmp_path / "line")
    file = tmp_path / "line/gateway.toml"
    lines = command("network", "check", file, "--strict").splitlines()
    assert {"needs the extra meshfold[modbus]", "needs the extra meshfold[ui]"} < set(lines)
    assert not any("allow" in line for line in lines[:-1])
    assert lines[-1] == f"{file}: 1 sources, 1 actors, 0 sinks, 0 errors, 0 warnings"
    assert "mean" in command("network", "show", file)
    sinks = '[sinks.rows]\nuse = "parquet"\nof = "means"\nconfig.folder = "rows"\n'
    sinks += '[sinks.erp]\nuse = "http"\nof = "means"\nconnection = "erp"\n'
    file.write_text(file.read_text() + sinks)
    assert 'needs the connection erp with use = "http", write = true' in command("network", "check", file)
    (tmp_path / "settings.toml").write_text('allow.files = ["data"]')
    options = [f"--app={file}", f"--config={tmp_path}/settings.toml"]
    unit = node_unit("line", "line", Path("/var/lib/line"), options, None, "[::1]:1")
    assert f'ReadWritePaths="/var/lib/line" "-{tmp_path}/data" "-{tmp_path}/line/rows"\n' in unit.text


def test_run_starts_the_accepted_version_of_a_file_that_is_no_longer_recognisable(
    mesh: LocalMesh, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "line.toml"
    good = (
        'format = "meshfold-network/1"\nname = "line"\nroutes.a = { address = "hub/line/a", schema = "int" }'
    )
    run = ("network", "run", file, "--node", "gateway", "--state-dir", mesh.state_dir, "--for", "100ms")
    file.write_text(good[:-1])
    with pytest.raises(WiringError, match=r"line\.toml"):
        command(*run)
    with mesh.node("hub"):
        file.write_text(good)
        command(*run)
        for damaged in (good[:-1], ""):
            caplog.clear()
            file.write_text(damaged)
            assert "is not applied" in command(*run) + caplog.text


@pytest.mark.peers
async def test_the_new_gateway_shows_the_means_of_the_demonstration_device(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    folder = tmp_path / "line"
    command("new", "gateway", folder)
    press = ServerProcess(tmp_path)
    press.command = [sys.executable, "-m", "meshfold.ops.demo.modbus_press", str(press.port)]
    gateway = ServerProcess(folder)
    file = folder / "gateway.toml"
    text = file.read_text().replace(":5020", f":{press.port}").replace(":8090", f":{gateway.port}")
    file.write_text(text.replace('"5s"', '"1s"'))
    gateway.command = [
        sys.executable,
        "-m",
        "meshfold",
        "node",
        "run",
        "--name=gateway",
        f"--state-dir={mesh.state_dir}",
    ]
    gateway.command += ["--app=gateway.toml"]
    gateway.options = {"stdin": subprocess.DEVNULL}
    probe = ("network", "probe", file)
    try:
        assert "press: ConnectionError: cannot connect" in await asyncio.to_thread(command, *probe, code=1)
        await press.start()
        (probed,) = json.loads(await asyncio.to_thread(command, *probe, "--json"))["sources"]
        assert [reading["key"] for reading in probed["readings"]] == ["load", "celsius"]
        async with mesh.node("hub"), httpx.AsyncClient(trust_env=False, timeout=120) as client:
            await gateway.start()
            # A change of a route needs a new node, in the same process.
            file.write_text(file.read_text().replace('retention = "30d"', 'retention = "40d"'))
            await until(lambda: (folder / "log").read_text().count("gateway runs in mesh") == 2)
            await until(gateway.answers)
            url = f"http://127.0.0.1:{gateway.port}"
            assert "Line 7" in (await client.get(url)).text
            async with client.stream(
                "GET", f"{url}/v1/routes/gateway/line-7/means/follow?latest=true&key=load"
            ) as answer:
                async for line in answer.aiter_lines():
                    if '"key":"load"' in line:
                        break
            assert 830 <= json.loads(line.removeprefix("data:"))["events"][0]["value"] <= 910
    finally:
        gateway.kill()
        press.kill()
