"""What the allow list of a machine keeps from a gateway file: writes, secrets, and the machine itself."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from meshfold.actors import Effects
from meshfold.testing import GatewayApp, SimulatedMesh
from meshfold_connectors.gateway import plan
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_core.errors import ConfigError
from meshfold_ops.cli.gateways import require_protected

RULES = """
roles.site.gateway = "gateway.toml"
roles.office.calls = ["*/line/setpoint"]
nodes = { site = ["site-*"], office = ["operator"] }
"""
HEAD = """format = "meshfold-network/1"
name = "line"
routes.tags = { address = "{self}/line/tags", schema = "float" }
"""
SOURCE = '[sources.press]\ninto = "tags"\n'
SINK = '[sinks.press]\nof = "tags"\n'
READS = f"""{SOURCE}use = "modbus"
config = {{ url = "tcp://plc:502", tags = [{{ key = "limit", holding = 0, type = "int16" }}] }}
"""
WRITES = READS.replace('"int16"', '"int16", writable = true') + 'setpoints = "{self}/line/setpoint"\n'
HTTP = f'{SOURCE}use = "http"\nconfig.url = "https://plc:502/a"\nconfig.every = "1s"\n'
OAUTH = 'config.client_id = "a"\nconfig.client_secret."$env" = "KEY"\nconfig.token_url = "https://%s/a"\n'


def errors_of(folder: Path, text: str, *, with_sinks: bool = True, **allowed: Any) -> str:
    environment = GatewayEnvironment(Effects(**allowed), node="site-1")
    planned = Plan(folder / "gateway.toml", (HEAD + text).encode(), environment, with_sinks=with_sinks)
    return "\n".join(map(str, planned.errors))


@pytest.mark.slow
def test_a_schema_registry_is_a_further_server_of_its_source(tmp_path: Path) -> None:
    text = f"""{SOURCE}use = "kafka"
config.url = "kafka://broker"
config.topics = ["tags"]
config.schema_registry = "https://gateway@registry:8081"
config.schema_registry_password."$env" = "KEY"
"""
    servers = ["broker:9092", "registry:8081"]
    secrets = [f"$KEY@{server}" for server in servers]
    assert not errors_of(tmp_path, text, connect=servers, secrets=secrets)
    assert "registry:8081" in errors_of(tmp_path, text, connect=servers[:1], secrets=secrets)
    assert "registry:8081" in errors_of(tmp_path, text, connect=servers, secrets=secrets[:1])


@pytest.mark.mesh(rules="")
@pytest.mark.slow
async def test_a_rollout_writes_only_to_the_devices_that_a_machine_lists(
    mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh.allow_failures("write is not allowed")
    await mesh.start(
        ("site-1", GatewayApp(allow=Effects(connect=["plc:502"]))),
        ("site-2", GatewayApp(allow=Effects(connect=["plc:502"], write=["plc:502"]))),
    )
    (tmp_path / "rules.toml").write_text(RULES)
    (tmp_path / "gateway.toml").write_text(HEAD + READS)
    await mesh.command(f"rules apply {tmp_path}/rules.toml")
    (tmp_path / "gateway.toml").write_text(HEAD + WRITES)
    applied = await mesh.command(f"rules apply {tmp_path}/rules.toml", check=False)
    assert "rejected: site-1" in applied.out and "--allow-write" in applied.out
    for site, written in (("site-1", []), ("site-2", [("limit", 999)])):
        await mesh.command(f"route publish {site}/line/setpoint --key limit 999", check=False)
        assert mesh.gateway(site).source("press").setpoints == written


@pytest.mark.parametrize(
    ("text", "target"),
    [
        (WRITES, "plc:502"),
        (WRITES.replace("tcp://plc:502", "rtu:///dev/plc"), "/dev/plc"),
        (f'{SINK}use = "mqtt"\nconfig = {{ url = "mqtt://plc:502", topic = "command" }}', "plc:502"),
        (f'{SINK}use = "http"\nconfig.url = "http://plc:502/set"', "plc:502"),
        (HTTP + 'config.method = "POST"', "plc:502"),
        (HTTP + OAUTH % "plc:502", "plc:502"),
    ],
    ids=["setpoints", "serial setpoints", "mqtt sink", "http sink", "post", "token request"],
)
def test_every_way_to_write_needs_its_own_entry(tmp_path: Path, text: str, target: str) -> None:
    reads: dict[str, Any] = {"connect": ["plc:502"], "devices": ["/dev/plc"], "secrets": ["$KEY@plc:502"]}
    denied = errors_of(tmp_path, text, **reads, write=["plc:503", "/dev/other"])
    assert f"the effect write is not allowed for {target}" in denied
    assert not errors_of(tmp_path, text, **reads, write=[target])


def test_a_probe_needs_no_permission_to_write(tmp_path: Path) -> None:
    assert not errors_of(tmp_path, WRITES, with_sinks=False, connect=["plc:502"])


@pytest.mark.parametrize(
    ("setting", "secret", "servers"),
    [
        ('config.token."$file" = "keys/a"', "{folder}/keys/a", ["plc:502"]),
        ('config.token."$env" = "KEY"', "$KEY", ["plc:502"]),
        ('config.tls = { cert = "cert.pem", key = "keys/a" }', "{folder}/keys/a", ["plc:502"]),
        (OAUTH % "login:443", "$KEY", ["plc:502", "login:443"]),
    ],
    ids=["file", "variable", "private key", "oauth"],
)
def test_a_secret_must_be_allowed_for_every_server_of_its_connector(
    tmp_path: Path, setting: str, secret: str, servers: list[str]
) -> None:
    secret = secret.format(folder=tmp_path)

    def errors(*allowed: str) -> str:
        secrets = [f"{secret}@{server}" for server in allowed]
        return errors_of(tmp_path, HTTP + setting, connect=["plc:*"], write=["login:443"], secrets=secrets)

    assert not errors(*servers)
    for missing in servers:
        others = (server for server in servers if server != missing)
        assert f"secrets is not allowed for {secret}@{missing}" in errors("plc:503", *others)


def test_a_connector_without_a_server_gets_no_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Unlisted:
        reaches = ()

        def __init__(self, token: str | Callable[[], str]) -> None:
            pass

    monkeypatch.setattr(plan, "find_class", lambda kind, name: Unlisted)
    text = f'{SINK}use = "unlisted"\nconfig.token."$env" = "KEY"'
    assert "names no server for the secret $KEY" in errors_of(tmp_path, text, secrets=["$KEY@plc:502"])


def test_an_allow_list_must_not_overlap_the_node_or_its_software(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check(**allowed: Any) -> None:
        paths = {"the settings": tmp_path / "meshfold.toml", "the state directory": tmp_path / "state"}
        require_protected(GatewayEnvironment(Effects(**allowed)), paths)

    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path / "code")])
    check(files=[tmp_path / "data", tmp_path / "code/data"], secrets=["$TOKEN@db:1"])
    (tmp_path / "link").symlink_to(tmp_path / "state/keys")
    for folder, what in (
        (tmp_path, "the settings"),
        (tmp_path / "state/keys", "the state directory"),
        (tmp_path / "link", "the state directory"),
        (Path(msgspec.__file__).parent, "the Python installation"),
        (tmp_path / "code", "Python modules"),
    ):
        for allowed in ({"files": [str(folder)]}, {"secrets": [f"{folder}@db:1"]}):
            with pytest.raises(ConfigError, match=f"the rules could reach {what}"):
                check(**allowed)
