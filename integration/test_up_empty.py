"""`meshfold up --empty`: a mesh for one's own programs, without the demonstration."""

import json
from pathlib import Path

import pytest

from integration.machines import Machine, wait_for

pytestmark = pytest.mark.slow

PROGRAM = """
import meshfold as mf

with mf.Node.open("edge") as node:
    node.publish(mf.route("edge/line/counts", int, retention="1h"), 7, until="broker").result()
"""


def test_an_empty_mesh_has_only_what_programs_bring(tmp_path: Path) -> None:
    machine = Machine(tmp_path / "machine")
    try:
        refused = machine.meshfold("up", "--empty", "--nodes", "3")
        assert refused.returncode == 2 and "only voters" in refused.stderr
        up = machine.start_meshfold("up", "--empty", "--json")
        wait_for(lambda: "ready in" in machine.logs(), machine.logs)
        published = machine.run(machine.python, "-c", PROGRAM)
        assert published.returncode == 0, published.stderr
        assert [route["route"] for route in machine.ask("route", "ls")["routes"]] == ["edge/line/counts"]
        up.terminate()
        summary = json.loads(up.communicate(timeout=60)[0])
        assert up.returncode == 0 and not summary["problems"]
        assert [node["name"] for node in summary["nodes"]] == ["hub"]
    finally:
        machine.stop()
