"""Gateway files that the rules assign: `plan`, `apply`, rollback, and what a node refuses to run."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec import structs

from meshfold.actors import Effects
from meshfold.testing import CommandFailed, GatewayApp, SimulatedMesh
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.summary import summary_of
from meshfold_core.errors import ConfigError, GrantDenied, WiringError
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.gateways import (
    GATEWAY_CHANGED,
    GATEWAY_CHECK,
    GATEWAY_SYNC,
    GatewayFiles,
    GatewayState,
)
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.rules import parse_rules
from meshfold_mesh.rules.gateways import files_by_role, is_for, variables_of
from meshfold_mesh.telemetry.readiness import readiness_checks
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_ops import cli

pytestmark = pytest.mark.slow

RULES = """
[roles.site]
gateway = "gateway.toml"
offline_max = "7d"

[nodes]
site = ["site-*"]

[variables."site-*"]
broker = "{self}.local"
factor = 2

[variables.site-2]
factor = 3
"""
FILE = """
format = "meshfold-network/1"
name = "line"
connections = [{ source = "raw", sink = "scale.in" }, { source = "scale.out", sink = "scaled" }]

[routes]
raw = { address = "{self}/line/raw", schema = "float" }
scaled = { address = "{self}/line/scaled", schema = "float" }

[sources]
plc = { use = "nats", into = "raw", connection = "${broker}", config = { subject = "tags.>" } }

[actors]
scale = { use = "compute", config.expression = "value * ${factor}" }

[sinks]
erp = { use = "nats", of = "scaled", connection = "${broker}", config = { subject = "scaled" } }
"""
PLUS_ONE = FILE.replace("${factor}", "${factor} + 1")


@dataclass
class Fleet:
    mesh: SimulatedMesh
    folder: Path

    async def start(self, *names: str) -> None:
        def app(name: str) -> GatewayApp:
            broker = {"use": "nats", "url": f"nats://{name}.local", "write": True}
            return GatewayApp(
                connections={f"{name}.local": broker, "plc": {"use": "modbus", "url": "tcp://plc"}}
            )

        await self.mesh.start(*((name, app(name)) for name in names))

    async def run(self, command: str, file: str = FILE, rules: str = RULES) -> tuple[int, str]:
        (self.folder / "gateway.toml").write_text(file)
        (self.folder / "rules.toml").write_text(rules)
        result = await self.mesh.command(f"{command} {self.folder / 'rules.toml'}", check=False)
        return result.code, result.out + result.err

    async def members(self) -> dict[str, tuple[str, int | None]]:
        rows = json.loads((await self.mesh.command("node ls --json")).out)["nodes"]
        return {row["name"]: (row["gateway"], row["revision"]) for row in rows if "site" in row["name"]}

    async def is_ready(self, name: str) -> bool:
        node = self.mesh.node(name)
        assert node is not None
        return all(check.result != "failed" for check in readiness_checks(await node.diagnostics.report()))

    async def scaled(self, name: str) -> Any:
        """Send the reading 1, and return what the sink gets."""
        gateway = self.mesh.gateway(name)
        count = len(gateway.sink("erp").values)
        gateway.source("plc").send(1.0)
        return (await self.mesh.until(lambda: gateway.sink("erp").values[count:]))[0]


@pytest.fixture
def fleet(mesh: SimulatedMesh, tmp_path: Path) -> Fleet:
    return Fleet(mesh, tmp_path)


@pytest.mark.mesh(rules="")
async def test_one_file_reaches_every_site_and_rolls_back(mesh: SimulatedMesh, fleet: Fleet) -> None:
    await fleet.start("site-1", "site-2")
    assert "no role assigns a gateway file to site-1" in " ".join((await mesh.status()).warnings)
    code, said = await fleet.run("rules apply")
    assert (code, "running: site-1, site-2" in said) == (0, True), said
    assert [await fleet.scaled(name) for name in ("site-1", "site-2")] == [2.0, 3.0]
    assert "revision 1" in (await mesh.command("status")).out

    with mesh.disconnect("site-2"):
        await mesh.advance("3m")
        code, said = await fleet.run("rules plan", PLUS_ONE)
        assert code == 0
        assert '+scale = { use = "compute", config.expression = "value * ${factor} + 1" }' in said
        assert "would accept: site-1\nunchecked: site-2\n  offline" in said
        await fleet.run("rules apply", PLUS_ONE)
        assert await fleet.members() == {"site-1": ("running", 2), "site-2": ("pending", 1)}
        mesh.cut_power("site-2")
        await mesh.restart("site-2")
        await mesh.advance("15s")
        assert [await fleet.scaled(name) for name in ("site-1", "site-2")] == [3.0, 3.0]
        status = await mesh.status()
        assert not (status.problems or status.warnings or status.silent)
        assert status.offline_revisions == {"site-2": 1}
    await mesh.advance("40s")
    assert await fleet.scaled("site-2") == 4.0

    earlier = fleet.folder / "earlier"
    await mesh.command(f"rules export --revision 1 --to {earlier}")
    await mesh.apply(earlier / "rules.toml")
    await fleet.start("site-3")
    await mesh.advance("2s")
    assert await fleet.members() == dict.fromkeys(("site-1", "site-2", "site-3"), ("running", 3))
    assert [await fleet.scaled(name) for name in ("site-1", "site-3")] == [2.0, 2.0]


@pytest.mark.mesh(rules="")
async def test_apply_says_that_a_gateway_which_has_just_gone_offline_does_not_respond(
    mesh: SimulatedMesh, fleet: Fleet
) -> None:
    await fleet.start("site-1")
    await fleet.run("rules apply")
    await mesh.advance("2m")
    with mesh.disconnect("site-1"):
        code, said = await fleet.run("rules apply --wait 5s", PLUS_ONE)
    assert (code, "unconfirmed: site-1\n  does not respond" in said) == (1, True), said


@pytest.mark.mesh(rules="")
async def test_plan_predicts_each_rejection_and_the_previous_revision_runs(
    mesh: SimulatedMesh, fleet: Fleet
) -> None:
    mesh.allow_failures()
    await fleet.start("site-1")
    await fleet.run("rules apply")
    node = mesh.node("site-1")
    as_text = FILE.replace('scaled", schema = "float"', 'scaled", schema = "str"')
    mistakes = {
        "other.local": FILE.replace("${broker}", "other.local", 1),
        "the variable gain is not defined for site-1": FILE.replace("${factor}", "${gain}"),
        "/etc/passwd": FILE.replace(
            "[actors]", '[actors]\nspy = { use = "read_file", config.path = "/etc/passwd" }'
        ),
        "/proc/1/root": MODBUS.replace("tags.csv", "/proc/1/root/tags.csv"),
        "repeat their results": FILE.replace('name = "line"', 'name = "other"'),
        "site-1/line/scaled": as_text.replace("value * ${factor}", "'high'"),
        "office/line/scaled": FILE.replace("{self}/line/scaled", "office/line/scaled"),
    }
    for reason, file in mistakes.items():
        code, said = await fleet.run("rules plan --json", file)
        [outcome] = json.loads(said)["gateways"]
        assert (code, outcome["outcome"], reason in str(outcome["details"])) == (1, "rejected", True), said
        code, said = await fleet.run("rules apply", file)
        assert (code, "rejected: site-1" in said) == (1, True), said
        assert await fleet.members() == {"site-1": ("rejected", 1)}
        assert await fleet.scaled("site-1") == 2.0
    assert mesh.node("site-1") is node, "a rejected revision has restarted the node"
    assert "is rejected, and revision 1 runs" in " ".join((await mesh.status()).problems)

    # The permission and the file that needs it arrive in one revision.
    rules = RULES.replace("[roles.site]", '[roles.site]\npublishes = ["office/line/scaled"]')
    file = mistakes["office/line/scaled"].replace('of = "scaled"', 'of = "raw"')
    for command in ("rules plan", "rules apply"):
        code, said = await fleet.run(command, file, rules)
        assert code == 0, said
    assert not (await mesh.status()).problems


@pytest.mark.mesh(rules="")
async def test_only_a_machine_that_has_opted_in_runs_a_file(mesh: SimulatedMesh, fleet: Fleet) -> None:
    await mesh.start("site-1")
    for command in ("rules plan", "rules apply"):
        assert "not started with --app gateway: site-1" in (await fleet.run(command))[1]
    assert "do not run the gateway file of their role: site-1" in " ".join((await mesh.status()).warnings)


@pytest.mark.mesh(rules="")
async def test_a_member_cannot_forge_replay_or_read_a_file(mesh: SimulatedMesh, fleet: Fleet) -> None:
    await fleet.start("site-1")
    thief, stranger = await mesh.start("site-9", "stranger")

    async def fetch() -> GatewayFiles:
        files = (await thief.admin.query(GATEWAY_SYNC, GatewayState())).files
        assert files is not None
        return files

    await fleet.run("rules apply --wait 0")
    older = await fetch()
    await fleet.run("rules apply --wait 0", PLUS_ONE)
    newer = await fetch()
    await mesh.advance("5s")
    victim = mesh.node("site-1")
    assert victim is not None
    is_in_force = victim.admin.revisions.is_in_force
    assert is_in_force(newer)
    assert not is_in_force(older)
    changes: dict[str, object] = {"revision": 9, "variables": {}, "nodes": ["*"], "files": older.files}
    for field, value in changes.items():
        assert not is_in_force(structs.replace(newer, **{field: value}))
    assert not stranger.admin.revisions.is_in_force(newer)

    assert (await stranger.admin.query(GATEWAY_SYNC, GatewayState())).files is None
    with pytest.raises(GrantDenied):
        await thief.admin.query(RULES_APPLY, RulesText(RULES, {"gateway.toml": FILE}))
    with pytest.raises(GrantDenied):
        await thief.admin.query(GATEWAY_CHECK, older, node="site-1")
    with pytest.raises(GrantDenied):
        await thief.admin.query(GATEWAY_CHANGED, NOTHING, node="site-1")
    assert await fleet.scaled("site-1") == 3.0


def stolen_files(revision: int) -> GatewayFiles:
    text = FILE.replace("${factor}", "666")
    return files_by_role(parse_rules(RULES), {"gateway.toml": text}, revision)["site"]


@pytest.mark.mesh(rules="")
async def test_a_file_that_the_policy_does_not_list_is_rejected(mesh: SimulatedMesh, fleet: Fleet) -> None:
    await fleet.start("site-1")
    await fleet.run("rules apply")
    with mock.patch.object(RulesLog, "gateway_of", return_value=stolen_files(1)):
        await mesh.restart("site-1")
        await mesh.advance("15s")
        assert await fleet.scaled("site-1") == 2.0
        assert await fleet.members() == {"site-1": ("rejected", 1)} and await fleet.is_ready("site-1")
        assert "the policy does not assign these files" in " ".join((await mesh.status()).problems)
    code, said = await fleet.run("rules apply", PLUS_ONE)
    assert (code, await fleet.scaled("site-1")) == (0, 3.0), said
    assert not (await mesh.status()).problems


@pytest.mark.mesh(rules="", voters=("v1", "v2", "v3"))
async def test_a_site_follows_the_rules_again_after_a_stolen_voter_is_removed(
    mesh: SimulatedMesh, fleet: Fleet
) -> None:
    await fleet.start("site-1")
    await fleet.run("rules apply")
    voters = json.loads((await mesh.command("voter ls --json")).out)["voters"]
    leader = next(row["name"] for row in voters if row["role"] == "leader")
    # A leader can have the other voters sign the digest of any file.
    with mock.patch.object(RulesLog, "gateways", {"site": stolen_files(2**40)}):
        await fleet.run("rules apply", PLUS_ONE)
        assert await fleet.scaled("site-1") == 666.0
        mesh.kill(leader)
    await mesh.advance("10s")
    await mesh.command(f"voter rm {leader} --key-file {mesh.root_key}")
    await mesh.advance("15s")
    assert await fleet.members() == {"site-1": ("running", 2)}
    assert await fleet.scaled("site-1") == 3.0


MODBUS = """
format = "meshfold-network/1"
name = "line"
routes.raw = { address = "{self}/line/raw", schema = "float" }

[sources.plc]
use = "modbus"
into = "raw"
connection = "plc"
config.tags = "tags.csv"
"""


@pytest.mark.mesh(rules="")
async def test_a_file_of_the_machine_needs_a_permission_and_one_of_the_rules_does_not(
    mesh: SimulatedMesh, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh.allow_failures()
    monkeypatch.chdir(fleet.folder)
    (fleet.folder / "tags.csv").write_text(
        (Path(cli.__file__).with_name("gateway_template") / "tags.csv.txt").read_text()
    )
    await fleet.start("site-1")
    code, said = await fleet.run("rules apply", MODBUS)
    assert (code, "add it to `files`" in said) == (1, True), said
    assert not await fleet.is_ready("site-1")
    rules = RULES.replace('"gateway.toml"', '["gateway.toml", "tags.csv"]')
    # Together, the files are almost as large as they may be.
    code, said = await fleet.run("rules apply", MODBUS + "#" * 250_000, rules)
    assert code == 0, said
    assert await fleet.is_ready("site-1")
    (fleet.folder / "tags.csv").unlink()
    with mesh.disconnect("site-1"):
        node = await mesh.restart("site-1")
        await mesh.until(lambda: node.admin.revisions.running == 2)
    with pytest.raises(CommandFailed, match="tags.csv"):
        await mesh.apply(fleet.folder / "rules.toml")


def test_an_aggregate_needs_a_field_in_the_schema() -> None:
    window = 'use = "window", config = { width = "1m", aggregate = { n = "count", top = "max" } }'
    file = FILE.replace('use = "compute", config.expression = "value * ${factor}"', window)
    file = file.replace('scaled", schema = "float"', 'scaled", schema = { n = "int" }')
    environment = GatewayEnvironment(Effects(), enforces=False, variables={"broker": "plc"})
    [error] = Plan(Path("gateway.toml"), file.encode(), environment).errors
    assert "no field for the aggregate top" in str(error)


def test_an_exact_name_selects_the_canary() -> None:
    text = RULES.replace(
        "[nodes]", '[roles.canary]\ngateway = "next/gateway.toml"\n[nodes]\ncanary = ["site-2"]'
    )
    by_role = files_by_role(parse_rules(text), {"gateway.toml": FILE, "next/gateway.toml": PLUS_ONE}, 1)
    assert [
        [role for role, own in by_role.items() if is_for(own, name)] for name in ("site-1", "site-2")
    ] == [
        ["site"],
        ["canary"],
    ]
    assert variables_of(by_role["canary"], "site-2") == {"broker": "{self}.local", "factor": 3}
    with pytest.raises(ConfigError, match="from both site and canary"):
        parse_rules(text.replace('["site-2"]', '["site-2*"]'))


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ('"gateway.toml"', '"../gateway.toml"', "cannot be the path"),
        ('"gateway.toml"', '"/etc/gateway.toml"', "cannot be the path"),
        ('offline_max = "7d"', "until = 2031-01-01", "cannot expire"),
        ("variables.site-2", 'variables."*-2"', "both define factor"),
        ("factor = 3", "factor = 2030-01-01", "cannot contain the value"),
        ("factor = 3", '"a b" = 1', "cannot be the name"),
    ],
)
def test_invalid_rules_name_their_line(old: str, new: str, error: str) -> None:
    with pytest.raises(ConfigError, match=rf"rules.toml:\d+: .*{error}"):
        parse_rules(RULES.replace(old, new))


def test_a_variable_cannot_change_the_structure_of_a_file() -> None:
    def plan(file: str, **variables: object) -> Plan:
        environment = GatewayEnvironment(Effects(), enforces=False, node="site-1", variables=variables)
        return Plan(Path("gateway.toml"), file.encode(), environment)

    file = FILE.replace('"tags.>"', '"${subject}"').replace('subject = "scaled"', 'subject = "$${literal}"')
    made = plan(file, broker="{self}.local", factor=2, subject='x", url = "${broker}')
    assert made.document.sources["plc"].config["subject"] == 'x", url = "${broker}'
    assert made.document.sinks["erp"].config["subject"] == "${literal}"
    with pytest.raises(WiringError, match="factor is a table or a list"):
        plan(FILE, broker="plc", factor=[])
    assert summary_of(plan(FILE, broker="{self}", factor=2)) == [
        "source plc reads nats site-1:4222 into site-1/line/raw",
        "network line reads site-1/line/raw",
        "network line writes site-1/line/scaled",
        "sink erp writes site-1/line/scaled to nats site-1:4222",
    ]
