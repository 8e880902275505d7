"""A gateway of 0.4 continues with its saved revision, whose connections are converted from its allow list."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

from meshfold.actors import Actor, Effects, In, Tick
from meshfold.testing import SimulatedMesh, SimulatedSink, SimulatedSource
from meshfold_connectors.gateway.assigned import AssignedGateway
from meshfold_connectors.gateway.converted_connections import FILE, FOLDER, convert_revision, load_converted
from meshfold_connectors.gateway.plan import GatewayEnvironment
from meshfold_connectors.gateway.revision_plan import plan_of
from meshfold_connectors.gateway.saved_version import SavedVersion
from meshfold_core.errors import EffectDenied
from meshfold_core.graph import Graph
from meshfold_mesh.protocol.gateways import GatewayFiles
from meshfold_mesh.rules import parse_rules
from meshfold_mesh.rules.gateways import files_by_role
from meshfold_ops.cli.gateways import environment_of

pytestmark = pytest.mark.slow

RULES = """
roles.site = { gateway = "gateway.toml", offline_max = "7d" }
nodes.site = ["site"]
variables.site.broker = "plant.local"
"""
EARLIER = """format = "meshfold-network/1"
name = "line"
routes.raw = { address = "{self}/line/raw", schema = "float" }
sources.plc = { use = "mqtt", into = "raw", config.url = "mqtt://${broker}", config.topics = ["a"] }
sinks.erp = { use = "nats", of = "raw", config.url = "nats://erp", config.subject = "a" }
"""
NAMED = EARLIER.replace('config.url = "mqtt://${broker}"', 'connection = "plc"').replace(
    'config.url = "nats://erp"', 'connection = "erp"'
)
ALLOW_LIST = '[allow]\nconnect = ["plant.local:*"]\nwrite = ["erp:4222"]\n'
CONNECTIONS = """[connections.plc]
use = "mqtt"
write = false
url = "mqtt://plant.local"

[connections.erp]
use = "nats"
write = true
url = "nats://erp"
"""


@pytest.mark.mesh(rules="")
async def test_a_gateway_continues_offline_at_its_offsets_and_needs_no_visit_for_the_next_revision(
    mesh: SimulatedMesh, tmp_path: Path
) -> None:
    plc = SimulatedSource()
    erp = SimulatedSink()

    def app(settings: str) -> Any:
        (tmp_path / "meshfold.toml").write_text(settings)
        machine = dataclasses.replace(
            environment_of(tmp_path / "meshfold.toml", None, {}),
            replace_connector=lambda kind, *_: (
                erp.connector() if kind == "sink" else plc.connector(replays=True)
            ),
        )
        return AssignedGateway(machine, tmp_path).run

    async def apply(file: str, rules: str = RULES) -> str:
        (tmp_path / "gateway.toml").write_text(file)
        (tmp_path / "rules.toml").write_text(rules)
        return (await mesh.command(f"rules apply {tmp_path}/rules.toml", check=False)).out

    async def deliver(value: float) -> None:
        plc.send(value)
        await mesh.until(lambda: value in erp.values)

    mesh.allow_failures("a file of the rules cannot set url")
    await mesh.start(("site", app(CONNECTIONS)))
    await apply(NAMED)
    await deliver(1.0)
    await mesh.stop("site")
    # This is what 0.4 leaves: the same record, with a file that defines its connections.
    await apply(EARLIER)
    saved = files_by_role(parse_rules(RULES), {"gateway.toml": EARLIER}, 2)["site"]
    SavedVersion(mesh.folder("site"), None).save(b"", {}, "", saved)
    plc.send(2.0)

    with mesh.disconnect("site"):
        await mesh.restart("site", app=app(ALLOW_LIST))
        await deliver(3.0)
    converted = mesh.folder("site") / FOLDER / FILE
    assert converted.read_text() == CONNECTIONS
    await mesh.advance("3m")
    status = await mesh.status()
    assert not status.problems and "plc, erp were converted" in " ".join(status.warnings)

    assert "running: site" in await apply(EARLIER, RULES + 'roles.office.reads = ["site/>"]')
    assert "rejected: site" in await apply(EARLIER.replace("mqtt://", "mqtts://"))
    assert "running: site" in await apply(NAMED)
    await mesh.restart("site", app=app("[node]"))
    await deliver(4.0)

    converted.unlink()
    await mesh.restart("site", app=app(CONNECTIONS))
    await deliver(5.0)
    await mesh.advance("3m")
    status = await mesh.status()
    assert not status.problems and not status.warnings
    assert erp.values == [1.0, 2.0, 3.0, 4.0, 5.0]


def convert(folder: Path, tables: dict[str, Any], write: list[str], **allowed: Any) -> None:
    """Convert a saved revision, and check that the result can run."""
    routes = {"raw": {"address": "site/line/raw", "schema": "float"}}
    text = json.dumps({"format": "meshfold-network/1", "name": "line", "routes": routes, **tables})
    content = GatewayFiles(1, ["site"], [], [("line.json", text), ("ca.pem", "bundled")], {})
    machine = GatewayEnvironment(Effects(**allowed), node="site", earlier_write=write)
    saved = SavedVersion(folder, None)
    document = convert_revision(content, machine, folder, saved, folder)
    machine = dataclasses.replace(machine, connections=load_converted(folder))
    assert plan_of(content, machine, folder, saved, document).errors == []


def source(use: str, **config: object) -> dict[str, Any]:
    return {"sources": {"peer": {"use": use, "into": "raw", "config": config}}}


TAGS = [{"key": "a", "holding": 0, "type": "int16"}]
OAUTH = {"token_url": "https://login/a", "client_id": "a", "client_secret": {"$env": "KEY"}}


@pytest.mark.parametrize(
    ("tables", "lists"),
    [
        (source("modbus", url="rtu+tcp://plc:502", tags=TAGS), {"connect": ["plc:*"]}),
        (source("modbus", url="rtu:///dev/plc", baud=9600, tags=TAGS), {"devices": ["/dev/plc"]}),
        (source("http", url="http://erp/a", method="POST"), {"connect": ["erp:80"], "write": ["erp:80"]}),
        (
            source("http", url="https://erp/a", **OAUTH),
            {"connect": ["erp:443"], "write": ["login:443"], "secrets": ["$KEY@erp:443", "$KEY@login:443"]},
        ),
        (
            source(
                "nats",
                url="tls://a",
                subject="a",
                tls={"cert": "/pki/a.pem", "key": "/keys/a"},
                token={"$file": "/t"},
            ),
            {"connect": ["a:4222"], "files": ["/pki"], "secrets": ["/keys@a:4222", "/t@a:4222"]},
        ),
        (
            {"sinks": {"peer": {"use": "http", "of": "raw", "config": {"url": "http://erp"}}}},
            {"write": ["erp:80"]},
        ),
        ({"api": {"listen": "127.0.0.1:8090", "public": ["raw"]}}, {"listen": ["127.0.0.1:8090"]}),
    ],
    ids=["modbus", "serial", "post", "oauth", "certificates", "sink", "api"],
)
def test_a_connection_is_converted_only_if_the_allow_list_has_every_entry(
    tmp_path: Path, tables: dict[str, Any], lists: dict[str, list[str]]
) -> None:
    for name, entries in lists.items():
        for missing in entries:
            fewer = {"write": [], **lists, name: [entry for entry in entries if entry != missing]}
            with pytest.raises(EffectDenied, match="cannot be converted from 0.4"):
                convert(tmp_path, tables, **fewer)
            assert not load_converted(tmp_path)
    convert(tmp_path, tables, **{"write": [], **lists})
    assert len(load_converted(tmp_path)) == 1


@pytest.mark.parametrize(
    ("url", "write", "may_write"),
    [("tcp://plc", "plc:*", True), ("tcp://plc", "plc:503", False), ("rtu:///dev/plc", "/dev/plc", True)],
)
def test_a_connection_may_write_if_the_allow_list_did(
    tmp_path: Path, url: str, write: str, may_write: bool
) -> None:
    convert(
        tmp_path, source("modbus", url=url, tags=TAGS), [write], connect=["plc:502"], devices=["/dev/plc"]
    )
    assert load_converted(tmp_path)["peer"].write == may_write


def test_a_certificate_outlasts_the_revision_that_it_came_with(tmp_path: Path) -> None:
    tables = source("nats", url="tls://a", subject="a", tls={"ca": "ca.pem"}, token={"$file": "token"})
    convert(tmp_path, tables, [], connect=["a:4222"], secrets=[f"{tmp_path}/token@a:4222"])
    SavedVersion(tmp_path, None).save(b"", {})
    settings = load_converted(tmp_path)["peer"].settings
    assert Path(settings["tls"]["ca"]).read_text() == "bundled"
    assert settings["token"] == {"$file": f"{tmp_path}/token"}


@pytest.mark.parametrize("url", ["tcp://PLC", "tcp://user@plc:502", "tcp://[fd00::5]:502"])
def test_the_entry_of_a_converted_connection_is_of_no_use_to_the_actors_of_a_later_revision(
    tmp_path: Path, url: str
) -> None:
    class Camera(Actor):
        a = In(float)

        def run(self, tick: Tick[Any]) -> None:
            tick.done()

    address = "[fd00::5]:502" if "[" in url else "plc:502"
    effects = Effects(connect=[address, "camera:554"])
    convert(tmp_path, source("modbus", url=url, tags=TAGS), [], connect=effects.connect)
    machine = GatewayEnvironment(
        effects, {"camera": Camera}, connections=load_converted(tmp_path), converted=["peer"]
    )
    text = 'format = "meshfold-network/1"\nname = "line"\nactors.a.use = "camera"'
    later = GatewayFiles(2, ["site"], [], [("line.toml", text)], {})
    with Graph() as graph:
        (info,) = (
            plan_of(later, machine, tmp_path, SavedVersion(tmp_path, None), None).declare(graph)[0].actors()
        )
        assert info.actor.effects is not None and info.actor.effects.check_connect("camera:554")
        with pytest.raises(EffectDenied, match="converted from 0.4"):
            info.actor.effects.check_connect(address)
