"""The program and the gateway file of the README run as it says."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pyarrow.parquet
import pytest

from meshfold.connectors.conformance import ServerProcess
from meshfold.mesh import LocalMesh
from meshfold_connectors.conformance.harness import until

README = (Path(__file__).parents[3] / "README.md").read_text("utf-8")

pytestmark = pytest.mark.slow


def block(kind: str) -> str:
    (text,) = re.findall(rf"^```{kind}\n(.*?)^```", README, re.MULTILINE | re.DOTALL)
    return str(text)


def printed_by_the_program(lines: int) -> list[float]:
    """Run the program until it has printed so many lines, and end it."""
    command = [sys.executable, "-u", "-c", block("python3")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout is not None
            printed = [float(program.stdout.readline()) for _ in range(lines)]
            program.send_signal(signal.SIGINT)
            assert (program.stdout.read(), program.wait()) == ("", 0)
            return printed
        finally:
            program.kill()


def test_the_program_prints_the_mean_and_its_next_run_continues_the_window(mesh: LocalMesh) -> None:
    with mesh.node("hub"):
        assert printed_by_the_program(1) == [872.0]
        (line,) = re.findall(r"`\.venv/bin/(meshfold why --route .*?)`", README)
        causes = subprocess.check_output([sys.executable, "-m", *line.split()], text=True)
        assert re.findall(r" = (\S+)", causes) == ["872.0", "870.0", "871.0", "875.0"]
        # A window that began empty would have only one result.
        assert printed_by_the_program(3) == [872.0] * 3


async def test_the_gateway_writes_the_means_of_a_device(tmp_path: Path) -> None:
    folder = tmp_path / "gateway"
    folder.mkdir()
    press = ServerProcess(tmp_path)
    press.command = [sys.executable, "-m", "meshfold.ops.demo.modbus_press", str(press.port)]
    text = block("toml").replace(":5020", f":{press.port}").replace('"1m"', '"1s"')
    (folder / "gateway.toml").write_text(text.replace('of = "means"', 'of = "means", linger = "100ms"'))
    (line,) = re.findall(r"^\$ (meshfold network run .*)", README, re.MULTILINE)
    command = [sys.executable, "-m", *line.replace(":5020", f":{press.port}").split()]
    try:
        await press.start()
        with subprocess.Popen(command, cwd=folder) as gateway:  # noqa: ASYNC220
            try:
                await until(lambda: gateway.poll() is not None or any(folder.glob("history/[!.]*.parquet")))
                assert gateway.poll() is None
            finally:
                gateway.kill()
    finally:
        press.kill()
    row = pyarrow.parquet.read_table(min(folder.glob("history/[!.]*.parquet"))).to_pylist()[0]
    assert row["key"] == "press-1" and 830 <= row["value"] <= 910
