"""Nothing is trusted because it is in the working directory: neither settings nor modules."""

import os
import sys
from pathlib import Path

import pytest

from meshfold.core.errors import ConfigError
from meshfold.ops.packs import Packs
from meshfold_mesh.member.config import NodeSettings, load_settings
from meshfold_mesh.node.apps.runner import load_app
from meshfold_ops.cli.network_files import actors_of
from meshfold_ops.demo.node_process import NodeProcess
from meshfold_ops.deploy.systemd import node_unit

SENT = """
[node]
nats = "nats://elsewhere:4222"
token_file = "/secrets/passphrase"
app = "helper:app"
state_dir = "state"

[packs]
dir = ".packs"
"""
APP = "async def app(node, stop):\n    pass\n"


@pytest.fixture(autouse=True)
def sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, which somebody else has filled."""
    folder = tmp_path / "sent"
    folder.mkdir()
    (folder / "meshfold.toml").write_text(SENT)
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    for name in ("MESHFOLD_CONFIG", "MESHFOLD_PACKS_DIR"):
        monkeypatch.delenv(name, raising=False)
    return folder


def test_settings_of_the_working_directory_are_not_used_and_that_is_said_once(
    sent: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert load_settings(environ={}) == NodeSettings()
    assert not Packs.open().folder.is_relative_to(sent)
    (warning,) = caplog.messages
    assert "meshfold.toml in the working directory is not used" in warning
    assert "--config" in warning


def test_the_warning_says_that_a_link_belongs_to_another_user(
    sent: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = sent / "meshfold.toml"
    link.unlink()
    link.symlink_to("nowhere")
    if os.geteuid():
        monkeypatch.setattr(os, "geteuid", lambda: 65534)
    else:
        os.lchown(link, 65534, 65534)
    assert load_settings(environ={}) == NodeSettings()
    assert "another user" in caplog.text


def test_a_named_file_is_used_and_its_paths_begin_at_its_own_folder(
    sent: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    own = tmp_path / "own.toml"
    own.write_text(SENT)
    settings = load_settings(own, environ={})
    assert settings.app == "helper:app"
    assert settings.state_dir == str(tmp_path / "state")
    assert settings.token_file == "/secrets/passphrase"
    assert Packs.open(own).folder == tmp_path / ".packs"
    assert load_settings(Path("meshfold.toml"), environ={}).state_dir == str(sent / "state")
    assert not caplog.messages


def test_an_installed_module_gets_nothing_from_the_working_directory(sent: Path, tmp_path: Path) -> None:
    (tmp_path / "installed_app.py").write_text(
        f"try:\n    import optional_extra\nexcept ImportError:\n    pass\n{APP}"
    )
    (tmp_path / "installed_actors.py").write_text(
        "from meshfold.actors import Actor\nclass Step(Actor):\n    def run(self, tick):\n        pass\n"
    )
    sys.path.append(str(tmp_path))
    for name in ("installed_app", "installed_actors", "optional_extra"):
        (sent / f"{name}.py").write_text("raise SystemExit('the code of the sender ran')")
    load_app("installed_app:app", [])
    assert list(actors_of(["installed_actors"])) == ["Step"]


def test_an_app_of_the_working_directory_is_refused_while_everybody_may_write_there(sent: Path) -> None:
    (sent / "own_app.py").write_text(APP)
    sent.chmod(0o1777)
    with pytest.raises(ConfigError, match="writable by every user"):
        load_app("own_app:app", [])
    sent.chmod(0o755)
    assert load_app("own_app:app", []).__module__ == "own_app"


def test_child_processes_and_units_leave_the_working_directory_off_the_path(sent: Path) -> None:
    assert "-P" in NodeProcess("edge", sent, sent, sent, lambda _: None, {})._command
    assert '"-P" "-m"' in node_unit("meshfold", "meshfold", sent, (), None, "[::1]:1").text
