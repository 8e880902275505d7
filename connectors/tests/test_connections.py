"""The machine decides how a connector connects, and a gateway file of the rules only names a connection."""

import asyncio
import inspect
import json
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest

from connectors.tests.support.direct import opened
from meshfold.actors import Actor, Effects, In, Tick
from meshfold.connectors import NatsSink, NatsSource
from meshfold.testing import GatewayApp, SimulatedMesh
from meshfold_connectors import connector_classes
from meshfold_connectors.gateway import plan
from meshfold_connectors.gateway.connections import connection_settings, example_connection
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.referenced_files import Bundle
from meshfold_core.errors import ConfigError, EffectDenied
from meshfold_core.graph import Graph
from meshfold_mesh.member.config.connections import parse_connections
from meshfold_ops.cli.gateways import require_protected

pytestmark = pytest.mark.slow

TAG = {"key": "limit", "holding": 0, "type": "int16"}
DBC = 'VERSION ""\nBO_ 1 Engine: 8 ECU\n SG_ Speed : 0|8@1+ (1,0) [0|255] "" ECU\n'
#: For each connector: a valid `config`, and the further parameters that a file of the rules may set. Add one
#: only if it changes neither the peer, the protocol nor the login, and no request of a source other than by
#: selecting what it reads.
OF_THE_FILE: dict[tuple[str, str], tuple[dict[str, Any], str]] = {
    ("source", "can"): ({"dbc": "bus.dbc"}, "messages j1939"),
    ("source", "file"): (
        {"folder": "data", "pattern": "*"},
        (
            "format fields key every since encoding skip_lines columns delimiter decimal_comma null_values"
            " complete_after"
        ),
    ),
    ("source", "http"): ({}, "every fields key timeout"),
    ("source", "input"): ({}, "lines end keymap key fields"),
    ("source", "kafka"): ({"topics": ["a"]}, "fields"),
    ("source", "modbus"): ({"tags": [TAG]}, "every timeout pause registers_max write_functions"),
    ("source", "mqtt"): ({"topics": ["a"]}, "fields retained dropped_topic"),
    ("source", "nats"): ({"subject": "a"}, "stream fields"),
    ("source", "opcua"): ({"nodes": {"a": "i=1"}}, "browse writable every timestamp"),
    ("source", "serial"): ({}, "end key fields"),
    ("source", "postgres"): ({"key_column": "a"}, "time_column every rows_max timeout"),
    ("sink", "http"): ({}, "format envelope"),
    ("sink", "influx"): ({"measurement": "a"}, "tags tag_fields provisional"),
    ("sink", "kafka"): ({"topic": "a"}, "envelope"),
    ("sink", "mqtt"): ({"topic": "a"}, "envelope retain status_topic"),
    ("sink", "nats"): ({"subject": "a"}, "stream envelope"),
    ("sink", "parquet"): ({"folder": "data"}, ""),
    ("sink", "postgres"): ({"table": "a"}, "refill provisional"),
    ("api", "api"): ({}, "pages origins public token_grace"),
}
WITH_PEER = [(kind, use) for kind, use in OF_THE_FILE if use not in ("file", "parquet")]
PRESS = {"use": "modbus", "url": "tcp://plc:502"}


def class_of(kind: Any, use: str) -> Any:
    return (
        connector_classes.load_class("HttpApi") if kind == "api" else connector_classes.find_class(kind, use)
    )


def file_with(kind: str, use: str, config: Mapping[str, Any], **options: object) -> dict[str, Any]:
    if kind == "api":
        return {"api": {**config, **options}}
    return {
        f"{kind}s": {
            "peer": {"use": use, "into" if kind == "source" else "of": "tags", "config": config, **options}
        }
    }


def plan_of(
    folder: Path,
    tables: Mapping[str, Any],
    connection: Mapping[str, Any] | None = None,
    *,
    is_of_rules: bool = True,
    with_sinks: bool = True,
    **allowed: Any,
) -> Plan:
    """Return the plan of a file on a machine whose only connection is `peer`."""
    routes = {"tags": {"address": "site/line/tags", "schema": "float"}}
    if tables.get("sources", {}).get("peer", {}).get("use") == "postgres":
        routes["tags"] |= {"nullable": True, "latest": True, "retention": "1d"}
    data = json.dumps({"format": "meshfold-network/1", "name": "line", "routes": routes, **tables}).encode()
    connections = parse_connections({"peer": connection} if connection else {}, folder, "settings")
    machine = GatewayEnvironment(Effects(**allowed), {"Idle": Idle}, connections=connections)
    (folder / "bus.dbc").write_text(DBC)
    bundle = Bundle(folder, {"bus.dbc": folder / "bus.dbc"}) if is_of_rules else None
    return Plan(folder / "line.json", data, machine, bundle=bundle, with_sinks=with_sinks)


def errors_of(*arguments: Any, **options: Any) -> str:
    return "\n".join(map(str, plan_of(*arguments, **options).errors))


class Idle(Actor):
    a = In(float)

    def run(self, tick: Tick[Any]) -> None:
        tick.done()


def test_every_parameter_of_every_connector_belongs_to_its_connection_or_was_reviewed() -> None:
    built_in = connector_classes._BUILT_IN
    classes = {
        (kind, use) for use, own in built_in.items() for kind in ("source", "sink") if getattr(own, kind)
    }
    assert classes | {("api", "api")} == OF_THE_FILE.keys()
    for (kind, use), (config, further) in OF_THE_FILE.items():
        own = class_of(kind, use)
        assert set(own.connection_settings) == set(connection_settings(own))
        assert inspect.signature(own).parameters.keys() - own.connection_settings == {
            *config,
            *further.split(),
        }


@pytest.mark.parametrize(("kind", "use"), WITH_PEER)
def test_a_rollout_only_names_a_connection(tmp_path: Path, kind: str, use: str) -> None:
    config, further = OF_THE_FILE[kind, use]
    own = class_of(kind, use)
    settings = example_connection(own, "peer", use).settings
    connection = {"use": use, "write": kind == "sink", **settings}
    named = file_with(kind, use, config, connection="peer")
    assert not errors_of(tmp_path, named, connection)
    assert "has no connection 'peer'" in errors_of(tmp_path, named)
    assert "is for the connector other" in errors_of(tmp_path, named, connection | {"use": "other"})
    assert ("may not write" in errors_of(tmp_path, named, connection | {"write": False})) == (kind == "sink")
    assert "needs a connection" in errors_of(tmp_path, file_with(kind, use, config), connection)

    defined = file_with(kind, use, {**config, **settings})
    assert "a file of the rules cannot set" in errors_of(tmp_path, defined, connection)
    assert not errors_of(tmp_path, defined, is_of_rules=False)

    for name in inspect.signature(own).parameters.keys() - {*config, *further.split()}:
        tables = file_with(kind, use, config | {name: settings.get(name, "a")}, connection="peer")
        for is_of_rules in (True, False):
            errors = errors_of(tmp_path, tables, connection, is_of_rules=is_of_rules)
            assert f"only the connection peer can set {name}" in errors


@pytest.mark.parametrize(("kind", "use"), OF_THE_FILE)
def test_no_setting_of_a_rollout_can_reference_a_secret(tmp_path: Path, kind: str, use: str) -> None:
    config, further = OF_THE_FILE[kind, use]
    has_peer = (kind, use) in WITH_PEER
    settings = example_connection(class_of(kind, use), "peer", use).settings if has_peer else {}
    for name in {*config, *further.split()} - {"public"}:
        tables = file_with(kind, use, config | {name: {"$env": "KEY"}}, connection="peer")
        errors = errors_of(tmp_path, tables, {"use": use, "write": True, **settings}, files=[tmp_path])
        assert f"{name} cannot be a secret" in errors


def test_a_connector_of_another_package_leaves_no_choice_by_mistake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Undeclared(NatsSource):
        def __init__(self, host: str = "plc", token: str | Callable[[], str] = "", command: str = "") -> None:
            super().__init__(f"nats://{host}", subject="a")
            self.reaches += [("write", "plc:4222")] if command else []  # type: ignore[list-item]

    def errors(config: dict[str, Any], **options: object) -> str:
        return errors_of(tmp_path, file_with("source", "own", config, **options), {"use": "own"})

    monkeypatch.setattr(plan, "find_class", lambda kind, name: Undeclared)
    monkeypatch.delattr(NatsSource, "connection_settings")
    assert not errors({}, connection="peer")
    assert "needs a connection" in errors({})
    assert "can set command" in errors({"command": "stop"}, connection="peer")
    monkeypatch.setattr(Undeclared, "connection_settings", ("host",), raising=False)
    assert "can set token" in errors({"token": {"$env": "KEY"}}, connection="peer")
    assert "would write to plc:4222" in errors({"command": "stop"}, connection="peer")


@pytest.mark.parametrize("connector", [NatsSource, NatsSink])
@pytest.mark.parametrize("name", ["subject", "stream"])
def test_a_name_cannot_add_a_command_to_the_protocol_of_nats(connector: Any, name: str) -> None:
    with pytest.raises(ConfigError, match=name):
        connector("nats://plc", **{"subject": "a", name: "a\t0\r\n\r\nPUB\tstop\t0\r\n"})


def test_a_source_and_a_sink_share_a_connection_and_a_wrong_setting_is_named(tmp_path: Path) -> None:
    broker = {"use": "kafka", "url": "kafka://broker", "group": "line", "write": True}
    tables = file_with("sink", "kafka", {"topic": "a"}, connection="peer")
    assert not errors_of(tmp_path, tables, broker)
    assert "did you mean password" in errors_of(tmp_path, tables, broker | {"pasword": "sesame"})
    errors = errors_of(tmp_path, tables, broker | {"password": "sesame"})
    assert "is a secret" in errors and "sesame" not in errors
    assert "the connection has no url" in errors_of(tmp_path, tables, {"use": "kafka", "write": True})


def test_a_probe_needs_no_permission_to_write(tmp_path: Path) -> None:
    config = {"tags": [TAG | {"writable": True}]}
    tables = file_with("source", "modbus", config, connection="peer", setpoints="site/line/setpoint")
    assert "may not write" in errors_of(tmp_path, tables, PRESS)
    assert not errors_of(tmp_path, tables, PRESS, with_sinks=False)


@pytest.mark.mesh(rules="")
async def test_a_rollout_writes_only_to_the_devices_that_a_machine_lets_it(
    mesh: SimulatedMesh, tmp_path: Path
) -> None:
    async def apply(source: str) -> str:
        head = 'format = "meshfold-network/1"\nname = "line"\n'
        route = 'routes.tags = { address = "{self}/line/tags", schema = "float" }\n'
        tags = 'config.tags = [{ key = "limit", holding = 0, type = "int16", writable = true }]\n'
        table = f'[sources.press]\nuse = "modbus"\ninto = "tags"\nconnection = "press"\n{tags}{source}'
        (tmp_path / "gateway.toml").write_text(head + route + table)
        return (await mesh.command(f"rules apply {tmp_path}/rules.toml", check=False)).out

    mesh.allow_failures("may not write|can set url")
    await mesh.start(
        ("site-1", GatewayApp(connections={"press": PRESS})),
        ("site-2", GatewayApp(connections={"press": PRESS | {"write": True}})),
    )
    (tmp_path / "rules.toml").write_text(
        'roles.site.gateway = "gateway.toml"\nroles.office.calls = ["*/line/setpoint"]\n'
        'nodes = { site = ["site-*"], office = ["operator"] }'
    )
    assert "running: site-1, site-2" in await apply("")
    # A TCP server can take two read requests in the framing of RTU for one write.
    assert "rejected: site-1, site-2" in await apply('config.url = "rtu+tcp://plc:502"')
    applied = await apply('setpoints = "{self}/line/setpoint"')
    assert "rejected: site-1" in applied and "add write = true to [connections.press]" in applied
    for site, written in (("site-1", []), ("site-2", [("limit", 999)])):
        await mesh.command(f"route publish {site}/line/setpoint --key limit 999", check=False)
        assert mesh.gateway(site).source("press").setpoints == written


async def test_a_login_is_sent_as_the_machine_says_and_read_at_each_connection(tmp_path: Path) -> None:
    requests: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nConnection: close\r\n\r\n1")
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/health"
        connection = {"use": "http", "url": url, "token": {"$file": "token"}, "token_header": "X-Key"}
        planned = plan_of(tmp_path, file_with("source", "http", {}, connection="peer"), connection)
        for token in ("first", "renewed"):
            (tmp_path / "token").write_text(f"{token}\n")
            async with opened(planned.connectors["peer"].connector):
                assert requests[-1].startswith(b"GET /health ")
                assert f"X-Key: {token}\r\n".encode() in requests[-1]


def test_a_wide_allow_list_does_not_include_the_secrets_and_certificates_of_a_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEY", "sesame")
    monkeypatch.setenv("OTHER", "open")
    login = {"token": {"$file": "keys/token"}, "password": {"$env": "KEY"}, "tls": {"ca": "ca.pem"}}
    connection = {"use": "http", "url": "https://erp", **login}
    allowed: dict[str, Any] = {"files": [tmp_path], "secrets": ["$KEY@erp:443", "$OTHER@erp:443"]}
    (tmp_path / "link").symlink_to("keys")
    for tables in (
        file_with("source", "file", {"folder": "keys", "pattern": "*"}),
        file_with("source", "file", {"folder": "link", "pattern": "*"}),
        file_with("sink", "parquet", {"folder": "."}),
    ):
        assert "contains secrets" in errors_of(tmp_path, tables, connection, **allowed)
    assert not errors_of(tmp_path, file_with("sink", "parquet", {"folder": "data"}), connection, **allowed)
    assert "add it to `files`" in errors_of(tmp_path, file_with("sink", "parquet", {"folder": "data"}))

    def effects_of_actors(**lists: Any) -> Effects:
        planned = plan_of(tmp_path, {"actors": {"a": {"use": "Idle"}}}, connection, **lists)
        with Graph() as graph:
            (info,) = planned.declare(graph)[0].actors()
            assert info.actor.effects is not None
            return info.actor.effects

    effects = effects_of_actors(**allowed)
    assert effects.reveal({"$env": "OTHER"}, "erp:443") == "open"
    with pytest.raises(EffectDenied, match="belongs to a connection"):
        effects.reveal({"$env": "KEY"}, "erp:443")
    for name in ("keys/token", "link/token", "ca.pem"):
        with pytest.raises(EffectDenied, match="among the secrets"):
            effects.check_path(tmp_path / name)
    with pytest.raises(EffectDenied, match="belongs to a connection"):
        effects_of_actors(secrets=[f"{tmp_path}/keys@erp:443"]).reveal(
            {"$file": f"{tmp_path}/link/token"}, "erp:443"
        )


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


def test_the_reference_lists_the_settings_of_each_connection() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/connectors.md").read_text()
    for use in {use for _, use in WITH_PEER}:
        classes = [class_of(kind, own) for kind, own in WITH_PEER if own == use]
        names = dict.fromkeys(f"`{name}`" for own in classes for name in own.connection_settings)
        assert f"| `{use}` | {', '.join(names)} |" in page
