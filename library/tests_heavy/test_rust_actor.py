"""The example with an actor in Rust: built with maturin, installed from its wheel, and run in a gateway."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples/actors/rust_actor"


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE).stdout


@pytest.mark.covers("R76")
@pytest.mark.timeout(900)
def test_the_wheel_is_listed_and_its_actor_keeps_its_state_when_the_gateway_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    monkeypatch.setenv("MESHFOLD_PACKS_DIR", str(tmp_path / "packs"))
    monkeypatch.setenv("CARGO_TARGET_DIR", str(ROOT / "target/rust_actor"))
    uv = os.environ.get("UV", "uv")
    shutil.copytree(EXAMPLE / "package", "package", ignore=shutil.ignore_patterns("target"))
    output_of(uv, "build", "--python", sys.executable, "--wheel", "--out-dir", "dist", "package")
    (wheel,) = Path("dist").glob("fatigue-1.0.0-cp314-abi3-*.whl")
    output_of(uv, "pip", "install", "--python", sys.executable, "--no-deps", "--target", "site", wheel)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)

    listed = " ".join(output_of(sys.executable, "-m", "meshfold", "pack", "ls").split())
    assert "fatigue 1.0.0 installed fatigue.rainflow" in listed
    # The loads and their cycles are those of the example in ASTM E1049-85, with a final peak of 6.
    # The full cycle from -1 to 3 is read before the kill, and completed after it.
    assert output_of(sys.executable, EXAMPLE / "main.py") == (EXAMPLE / "output.txt").read_text("utf-8")
