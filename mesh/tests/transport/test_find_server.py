"""The embedded broker prefers a suitable nats-server on PATH to that of the Python environment."""

import os
import sysconfig
from pathlib import Path

import pytest

from meshfold_core.errors import ConfigError
from meshfold_mesh.transport.broker import find_server


@pytest.mark.parametrize(
    ("versions", "chosen"),
    [
        (["2.15.1", "2.15.0"], 1),
        (["2.15.1", "2.14.6"], 0),
        (["2.15.1", "broken", "2.14.6", "2.16.0"], 3),
        (["2.14.6", "2.12.12"], None),
    ],
)
def test_the_first_suitable_server_outside_the_environment_is_chosen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, versions: list[str], chosen: int | None
) -> None:
    programs = [tmp_path / version / "nats-server" for version in versions]
    for program in programs:
        program.parent.mkdir()
        program.write_text(f"#!/bin/sh\necho nats-server: v{program.parent.name}\n")
        program.chmod(0o755)
    # An activated environment is first on PATH.
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(programs[0].parent))
    monkeypatch.setenv("PATH", os.pathsep.join(str(program.parent) for program in programs))
    if chosen is None:
        with pytest.raises(ConfigError, match=r"too old.*2\.15"):
            find_server()
    else:
        assert find_server() == str(programs[chosen])
