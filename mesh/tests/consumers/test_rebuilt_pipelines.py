"""A pipeline continues after the voters were rebuilt, which makes fencing tokens very large."""

import asyncio
import shutil
from pathlib import Path

import pytest

from mesh.tests.support.separate_folders import LOCK, founded
from meshfold_mesh.voter.rebuild import rebuild

pytestmark = pytest.mark.slow


async def test_tokens_rise_if_a_copy_from_before_two_rebuilds_is_restored(tmp_path: Path) -> None:
    async with founded(tmp_path, "hub") as machines:
        await machines.stop("hub")
        shutil.copytree(tmp_path / "hub", tmp_path / "backup")
        index = 0
        policy = b""
        for from_copy in (False, False, True):
            if from_copy:
                shutil.rmtree(tmp_path / "hub")
                shutil.move(tmp_path / "backup", tmp_path / "hub")
            await asyncio.to_thread(rebuild, machines.context("hub"), "hub", LOCK, newer_policy=policy)
            await machines.start("hub")
            before = index
            index = await machines.nodes["hub"].control_log.put("app/hub/x", b"")
            assert before < index < 1 << 49
            policy = machines.control("hub").policy_store.record.encode()
            await machines.stop("hub")
