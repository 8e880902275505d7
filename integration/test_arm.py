"""Runs the aarch64 wheel under qemu, in one mesh with nodes of this machine."""

import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import polars
import pytest

from integration import ledger
from integration.machines import Machine, wait_for
from meshfold.mesh import LocalMesh

pytestmark = [pytest.mark.rehearsal, pytest.mark.timeout(3600)]

CHECKOUT = Path(__file__).parents[1]
EMULATED_S = 600.0


def first_block_of_readme(language: str) -> str:
    return (CHECKOUT / "README.md").read_text().split(f"```{language}\n")[1].split("```")[0]


@pytest.fixture(scope="module")
def arm() -> str:
    python = subprocess.check_output([CHECKOUT / "tools/arm_python.sh"], text=True).strip()
    assert subprocess.check_output([python, "-c", "import os; print(os.uname().machine)"]) == b"aarch64\n"
    return python


@pytest.fixture
def machine(arm: str, tmp_path: Path) -> Iterator[Machine]:
    """Runs programs in an open mesh, whose voter is not emulated."""
    environ = {"MESHFOLD_CONTEXT": str(tmp_path / "state/context.json"), "PYTHONUNBUFFERED": "1"}
    machine = Machine(tmp_path / "machine", environ=environ)
    with LocalMesh(tmp_path / "state") as mesh, mesh.node("hub"):
        yield machine
        machine.stop()


def test_the_program_of_the_readme(arm: str, machine: Machine) -> None:
    (machine.folder / "kiln.py").write_text(first_block_of_readme("python3"))
    output = machine.start(arm, "kiln.py").stdout
    assert output is not None and output.readline() == "872.0\n", machine.logs()
    wait_for(lambda: "872" in machine.meshfold("route", "latest", "office/thermal/mean").stdout, machine.logs)


def test_the_gateway_of_the_readme(arm: str, machine: Machine, unused_tcp_port: int) -> None:
    """It runs without a mesh."""
    del machine.environ["MESHFOLD_CONTEXT"]
    port = str(unused_tcp_port)
    gateway = first_block_of_readme("toml").replace("5020", port)
    # By default, the first file takes five minutes.
    (machine.folder / "gateway.toml").write_text(gateway.replace('"parquet",', '"parquet", linger = "1s",'))
    machine.start(machine.python, "-m", "meshfold.ops.demo.modbus_press", port)
    (command,) = re.findall(r"\$ (meshfold network run .*)", (CHECKOUT / "README.md").read_text())
    machine.start(arm, "-m", *command.replace("5020", port).split())
    file = wait_for(lambda: min(machine.folder.rglob("*.parquet"), default=None), machine.logs, EMULATED_S)
    rows = polars.read_parquet(file).to_dicts()
    assert rows and all(row["key"] == "press-1" and 830 <= row["value"] <= 910 for row in rows)


def test_a_pipeline_fails_over_between_the_architectures(arm: str, machine: Machine, tmp_path: Path) -> None:
    def start(python: str, name: str, app: str) -> subprocess.Popen[str]:
        options = (f"--state-dir={tmp_path}/state", f"--name={name}", f"--app=ledger:{app}")
        return machine.start(python, "-m", "meshfold", "node", "run", *options)

    def check_traffic() -> None:
        now = time.time()
        wait_for(
            lambda: ledger.Ledger.parse(file.read_text()).has_result_after(now), machine.logs, EMULATED_S
        )
        ledger.Ledger.parse(file.read_text()).check()

    (file := machine.folder / "ledger").touch()
    (machine.folder / "ledger.py").symlink_to(ledger.__file__)
    (machine.folder / "rules.toml").write_text(ledger.RULES)
    machine.ask("rules", "apply", "rules.toml")
    start(machine.python, "producer-1", "produce")
    for number, python in enumerate((machine.python, arm, machine.python)):
        counter = start(python, f"counter-{number}", "count")
        check_traffic()
        counter.kill()
        counter.wait()
