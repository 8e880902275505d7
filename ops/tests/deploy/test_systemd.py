"""The name that `meshfold service install` gives to a NATS server."""

from __future__ import annotations

from pathlib import Path

import pytest
from meshfold.core.errors import ConfigError
from meshfold.mesh.member.enrolment import AuthorityFolder
from meshfold.mesh.member.enrolment.init_mesh import init_mesh
from meshfold.ops.deploy.systemd import cluster_config, nats_unit, server_name
from separate_folders import LOCK


def test_a_server_is_named_after_its_address_and_never_renamed(tmp_path: Path) -> None:
    init_mesh(tmp_path / "hub", LOCK, mesh="plant", voters=["hub"], url="nats://127.0.0.1:4222")
    accounts = AuthorityFolder.open(tmp_path / "hub/authority").accounts
    config = tmp_path / "nats.conf"
    unit = tmp_path / "unit"

    def name_among(*hosts: str) -> str:
        config.write_text(cluster_config(accounts, ",".join(f"nats://{host}:4222" for host in hosts)))
        return server_name(config, unit)

    assert name_among("203.0.113.71", "127.0.0.1", "[2001:db8::71]") == "127.0.0.1"
    assert name_among("203.0.113.71") == "%H"
    for hosts in (("203.0.113.71", "203.0.113.72"), ("127.0.0.1", "127.0.0.1")):
        with pytest.raises(ConfigError, match="--nats-name"):
            name_among(*hosts)
    unit.write_text(nats_unit(config, "root", "%H"))
    assert name_among("203.0.113.71", "127.0.0.1") == "%H"
