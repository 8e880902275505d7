"""What `meshfold node invite` causes in a mesh that runs."""

import asyncio
import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.separate_folders import Machines, founded
from mesh.tests.support.waiting import until
from meshfold_ops.cli.app import build_app
from meshfold_security.join import JoinToken

pytestmark = pytest.mark.slow


async def invite(machines: Machines, *options: str) -> str:
    context = str(machines.home / "hub" / "context.json")
    words = ["node", "invite", *options, "--nats", machines.server.url, "--json", "--context", context]
    made = await asyncio.to_thread(CliRunner().invoke, build_app(), words, catch_exceptions=False)
    return str(json.loads(made.stdout)["token"])


async def test_metrics_tell_when_the_issuer_and_the_first_fleet_expire(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.voter_services.FOLDER_S", 0.05)
    async with founded(tmp_path, "hub") as machines:

        def expires_ms(kind: str) -> object:
            return parts_of(machines.nodes["hub"]).voter.expires_ms.get(kind)

        await until(lambda: expires_ms("issuer"))
        assert expires_ms("issuer") == machines.authority("hub").issuer.certificate.not_after_ms
        assert expires_ms("join_token") is None
        await invite(machines, "single", "--for", "1h")
        await invite(machines, "robot", "--uses", "2", "--for", "4h")
        await invite(machines, "worker", "--uses", "2", "--for", "2h")
        renewed = JoinToken.decode(await invite(machines, "worker", "--uses", "2", "--for", "3h"))
        await until(lambda: expires_ms("join_token") == renewed.expires_ms)
