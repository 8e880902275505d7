"""What the containers of the chart do to a real mesh. A dictionary stands in for the Secret of the release."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path

import msgspec
import pytest
from meshfold.core.errors import ConfigError
from meshfold.mesh.member.enrolment import MemberFolder
from meshfold.mesh.protocol.rules import Revision
from meshfold.ops.deploy.kubernetes import api
from meshfold.ops.deploy.kubernetes.plan import Plan
from meshfold.ops.deploy.kubernetes.pod import VoterPod
from meshfold.ops.deploy.kubernetes.release_rules import apply_rules
from meshfold.ops.deploy.kubernetes.worker import join_worker
from separate_folders import founded

RULES = '[roles.web]\npublishes = ["kiln/>"]\n[nodes]\nweb = ["web-*"]\n'


@pytest.mark.deploy
async def test_the_rules_follow_the_values_and_wrong_ones_change_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    secret: dict[str, bytes] = {}

    def update_secret(name: str, entries: Mapping[str, bytes | None]) -> None:
        for key, raw in entries.items():
            secret.pop(key, None)
            if raw is not None:
                secret[key] = raw

    def release(rules: str) -> tuple[bool, str]:
        secret["plan"] = msgspec.json.encode(Plan("plant", "", 1, {}, "root", "passphrase", False, rules))
        pod = VoterPod("mesh", "voters-0", tmp_path / "hub")
        return apply_rules(pod), pod.read(Revision, "export").text

    monkeypatch.setattr(api, "read_secret", lambda name: dict(secret))
    monkeypatch.setattr(api, "update_secret", update_secret)
    async with founded(tmp_path, "hub") as machines:
        monkeypatch.setenv("MESHFOLD_NATS", machines.server.url)
        assert await asyncio.to_thread(release, RULES) == (True, RULES)
        assert await asyncio.to_thread(release, RULES.replace("publishes", "publish")) == (False, RULES)
        assert "the value `rules` is not in force" in caplog.text and ":2" in caplog.text
        assert await asyncio.to_thread(release, "") == (True, "")
    assert list(secret) == ["plan"]


async def test_a_worker_joins_once_and_starts_again_if_its_token_was_replaced(tmp_path: Path) -> None:
    folder = tmp_path / "worker"
    token_file = tmp_path / "token"
    folder.mkdir()
    (folder / "join.body").write_bytes(bytes(32))
    async with founded(tmp_path, "hub") as machines:
        token_file.write_text(machines.invite("web").encode())
        with pytest.raises(ConfigError, match="another token"):
            await asyncio.to_thread(join_worker, folder, token_file)
        await asyncio.to_thread(join_worker, folder, token_file)
    token_file.unlink()
    join_worker(folder, token_file)
    assert MemberFolder.open(folder).enrolment().identity.name == "web"
