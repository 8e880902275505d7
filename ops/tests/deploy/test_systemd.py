"""What `meshfold node install` writes. `integration/test_handbook.py` also runs the units."""

import os
import pwd
import re
import subprocess
from pathlib import Path

import pytest

from mesh.tests.support.separate_folders import LOCK
from meshfold.core.errors import ConfigError
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.init_mesh import init_mesh
from meshfold_mesh.transport.broker import find_server
from meshfold_ops.cli.app import run_command
from meshfold_ops.deploy.host import transfer_ownership
from meshfold_ops.deploy.systemd import cluster_config, nats_unit, server_name, write_cluster_config


def test_a_server_is_named_after_its_address_and_never_renamed(tmp_path: Path) -> None:
    init_mesh(tmp_path / "hub", LOCK, mesh="plant", voters=["hub"], url="nats://127.0.0.1:4222")
    accounts = AuthorityFolder.open(tmp_path / "hub/authority").accounts

    def name_among(*hosts: str) -> str:
        config = cluster_config(accounts, ",".join(f"nats://{host}:4222" for host in hosts))
        assert config is None or "sync_interval: always" in config
        return server_name(config or "", tmp_path)

    assert name_among("203.0.113.71", "127.0.0.1", "[2001:db8::71]") == "127.0.0.1"
    assert name_among("203.0.113.71") == "%H"
    for hosts in (("203.0.113.71", "203.0.113.72"), ("127.0.0.1", "127.0.0.1")):
        with pytest.raises(ConfigError, match="--nats-name"):
            name_among(*hosts)
    unit = nats_unit("", "%H")
    (tmp_path / unit.file_name).write_text(unit.text)
    assert name_among("203.0.113.71", "127.0.0.1") == "%H"


def test_all_voters_get_one_configuration_for_their_servers_and_keep_it(tmp_path: Path) -> None:
    urls = "nats://203.0.113.71,nats://203.0.113.72,nats://203.0.113.73"
    made = init_mesh(tmp_path / "a", LOCK, mesh="plant", voters=["a", "b", "c"], url=urls)
    first = write_cluster_config(made)
    assert first is not None
    config = first.read_text()
    write_cluster_config(made)
    assert [path.read_text() for path in tmp_path.rglob(first.name)] == 3 * [config]


def test_each_unit_has_a_user_and_a_folder_of_its_own(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    hub = tmp_path / "hub"
    init_mesh(hub, LOCK, mesh="plant", voters=["hub"], url="nats://127.0.0.1:4222")
    install = ["node", "install", f"--out={tmp_path}"]
    assert run_command([*install, f"--state-dir={hub}", f"--nats-config={hub}/nats-server.conf"]) == 0
    for name in ("sensor", "panel"):
        assert run_command([*install, f"--unit={name}"]) == 0
    units = {path.stem: path.read_text() for path in tmp_path.glob("*.service")}
    assert {name: re.findall("^User=(.*)", text, re.MULTILINE) for name, text in units.items()} == {
        "meshfold": ["meshfold"],
        "meshfold-nats": ["meshfold-nats"],
        "sensor": ["meshfold-sensor"],
        "panel": ["meshfold-panel"],
    }
    assert "/var/lib/meshfold-sensor/node" in units["sensor"]
    config = tmp_path / "meshfold-nats.conf"
    assert str(hub) not in units["meshfold-nats"] + config.read_text()
    check = [find_server(), "-t", "--config", str(config), "--store_dir", str(tmp_path)]
    subprocess.run(check, check=True, capture_output=True)
    assert not capsys.readouterr().err

    for shared in ("--unit=nats", "--user=meshfold-nats"):
        assert run_command([*install, shared]) == 2
    assert run_command([*install, "--unit=spy", "--user=meshfold"]) == 0
    assert "meshfold.service also runs as meshfold" in capsys.readouterr().err


def test_a_single_server_joins_a_cluster_only_after_a_backup_of_its_store(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = tmp_path / "new.conf"
    install = ["node", "install", f"--out={tmp_path}", f"--nats-config={config}"]
    config.write_text("port: 4222\n")
    assert run_command(install) == 0
    config.write_text("port: 4222\ncluster { port: 6222 }\n")
    assert run_command(install) == 2
    assert "meshfold store backup" in capsys.readouterr().err
    assert "cluster" not in (tmp_path / "meshfold-nats.conf").read_text()
    assert run_command([*install, "--store-backed-up"]) == 0
    assert run_command(install) == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_folder_of_root_is_handed_over_without_following_links(tmp_path: Path) -> None:
    voter = pwd.struct_passwd(("voter", "", 61001, 61001, "", "", ""))
    app = pwd.struct_passwd(("app", "", 61002, 61002, "", "", ""))
    folder = tmp_path / "node"
    (folder / "authority").mkdir(parents=True)
    (folder / "authority/key").touch()
    (tmp_path / "outside").touch()
    (folder / "link").symlink_to(tmp_path / "outside")
    transfer_ownership(folder, voter)
    assert {path.lstat().st_uid for path in (folder, *folder.rglob("*"))} == {voter.pw_uid}
    assert folder.stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "outside").stat().st_uid == 0
    with pytest.raises(ConfigError, match="a user other than"):
        transfer_ownership(folder, app)


def test_each_unit_has_a_watchdog_and_keeps_its_own_health_port(tmp_path: Path) -> None:
    def health_of(name: str, *options: str) -> str:
        assert run_command(["node", "install", f"--out={tmp_path}", f"--unit={name}", "--", *options]) == 0
        text = (tmp_path / f"{name}.service").read_text()
        assert "Type=notify" in text and "WatchdogSec=" in text
        return str(re.findall(r'MESHFOLD_HEALTH_LISTEN=(.*)"', text)[0])

    sensor = health_of("sensor")
    assert health_of("panel") != sensor == health_of("sensor")
    (config := tmp_path / "meshfold.toml").write_text('[node]\nhealth_listen = "[::]:81"')
    assert health_of("sensor", f"--config={config}") == "[::]:81"
    assert health_of("sensor", f"--config={config}", "--health-listen", "[::]:82") == "[::]:82"
