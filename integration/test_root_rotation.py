"""The rotation of the root key with real processes, and a real NATS server."""

import asyncio
import json
import shutil
import sys
from pathlib import Path

import pytest

from integration.machines import Machine, Server, wait_for
from mesh.tests.support.stolen_logins import connects, stolen_logins
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock

pytestmark = pytest.mark.slow

RECORD = """
import sys
import meshfold as mf
kwh = mf.route("meter/power/kwh", int, retention="7d")
with mf.Node.open("meter", context="node/context.json") as node:
    node.publish(kwh, int(sys.argv[1]), until="broker", timeout=60).result()
    print([event.value for event in node.history(kwh).result()])
"""
RULES = 'roles.meter = { reads = ["meter/>"], reads_since = 2020-01-01 }\nnodes.meter = ["meter"]\n'


@pytest.mark.parametrize("through_backup", [False, True], ids=["hosts", "Kubernetes"])
def test_a_real_server_keeps_its_store_and_rejects_the_stolen_keys(
    tmp_path: Path, through_backup: bool
) -> None:
    hub = Machine(tmp_path / "hub")
    meter = Machine(tmp_path / "meter")
    servers: list[Server] = []

    def start(folder: str) -> None:
        lines = (hub.folder / folder / "nats-server.conf").read_text().splitlines()
        config = "\n".join(line for line in lines if not line.startswith("listen"))
        servers.append(Server(tmp_path / f"server-{folder}", config))
        hub.environ["NATS_URL"] = meter.environ["NATS_URL"] = servers[-1].url
        runs = hub.logs().count(" runs in mesh ")
        hub.start_meshfold("node", "run", "--state-dir", folder)
        wait_for(lambda: hub.logs().count(" runs in mesh ") > runs, hub.logs)

    def record(value: int) -> object:
        result = meter.run(sys.executable, "-c", RECORD, str(value))
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def accepted() -> list[bool]:
        return [asyncio.run(connects(servers[-1].url, login)) for login in logins]

    try:
        hub.ask("init", "--state-dir", "old", "--key-file", "root.key")
        shutil.copytree(hub.folder / "old" / "authority", tmp_path / "stolen")
        logins = stolen_logins(
            AuthorityFolder.open(tmp_path / "stolen"), RootLock.file(hub.folder / "root.key")
        )
        start("old")
        (hub.folder / "rules.toml").write_text(RULES)
        hub.ask("rules", "apply", "rules.toml")
        (meter.folder / "token").write_text(hub.ask("node", "invite", "meter")["token"])
        meter.ask("node", "join", "--state-dir", "node", "--token-file", "token", "--nats", servers[0].url)
        assert record(1) == [1] and all(accepted())
        hub.ask("voter", "backup", "first.backup", "--state-dir", "old")
        hub.stop()
        servers[0].kill()

        source = "old"
        if through_backup:
            source = "restored"
            hub.ask(
                "voter", "restore", "first.backup", "--state-dir", source, "--key-file", "root.key", "--yes"
            )
        keys = "--recovery-key-file old-recovery.key --new-key-file root-2.key"
        plan = hub.ask(
            *f"voter rotate-root --state-dir {source} --into new --since 2200-01-01 {keys} --yes".split()
        )
        assert plan == {"rotated": True, "retired": ["hub", "operator"], "unapproved": []}
        assert (hub.folder / "new-recovery.key").exists()
        if through_backup:
            hub.ask("voter", "backup", "second.backup", "--state-dir", "new")
            shutil.rmtree(hub.folder / "new")
            restore = ["voter", "restore", "second.backup", "--state-dir", "new", "--yes", "--key-file"]
            assert hub.meshfold(*restore, "root.key").returncode
            hub.ask(*restore, "root-2.key")
        start("new")
        assert record(2) == [1, 2] and not any(accepted())
        assert hub.ask("voter", "created", "--since", "2200-01-01") == {"creations": []}
    finally:
        hub.stop()
        for server in servers:
            server.kill()
