"""The tutorial shows the generated gateway file, and its edits keep that file valid."""

import subprocess
import sys
from pathlib import Path

import pytest

from mesh.tests.support.guide_rules import toml_blocks

GUIDES = Path(__file__).parents[3] / "docs/guide"

pytestmark = pytest.mark.slow


def meshfold(line: str, folder: Path) -> str:
    return subprocess.check_output([sys.executable, "-m", "meshfold", *line.split()], cwd=folder, text=True)


def test_the_generated_gateway_accepts_the_edits_of_the_tutorial(tmp_path: Path) -> None:
    meshfold("new gateway line-7", tmp_path)
    file = tmp_path / "line-7/gateway.toml"
    (shown,) = toml_blocks(GUIDES / "gateways.md")
    assert shown in file.read_text()
    (sink,) = toml_blocks(GUIDES / "database.md")
    file.write_text(file.read_text().replace('aggregate = "mean"', 'aggregate = "max"') + sink)
    assert "1 sinks, 0 errors, 0 warnings" in meshfold("network check gateway.toml", file.parent)
