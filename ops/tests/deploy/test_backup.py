"""What backups of a voter refuse."""

from __future__ import annotations

from pathlib import Path

import pytest
from meshfold.core.errors import ConfigError
from meshfold.mesh.member.enrolment import RootLock
from meshfold.ops.deploy.backup import create_backup, restore_backup
from separate_folders import LOCK, founded


async def test_a_wrong_key_a_damaged_file_and_a_folder_in_use_are_refused(tmp_path: Path) -> None:
    wrong = RootLock(key=bytes(32))
    target = tmp_path / "new" / "hub"
    async with founded(tmp_path, "hub"):
        for name in ("audit.log.1", "durable.db-wal"):
            (tmp_path / "hub/nodes/hub" / name).touch()
        backup = create_backup(tmp_path / "hub", LOCK)
    with pytest.raises(ConfigError, match="wrong passphrase or key"):
        create_backup(tmp_path / "hub", wrong)
    for data, lock, says in (
        (backup, wrong, "wrong passphrase or key"),
        (backup[:-100] + bytes([backup[-100] ^ 1]) + backup[-99:], LOCK, "was changed"),
        (backup[:-1], LOCK, "was changed"),
        (backup[1:], LOCK, "not a backup"),
    ):
        with pytest.raises(ConfigError, match=says):
            restore_backup(data, target, lock)
        assert not target.parent.exists()

    (target / "kept").mkdir(parents=True)
    with pytest.raises(ConfigError, match="not empty"):
        restore_backup(backup, target, LOCK)
    (target / "kept").rmdir()
    _, created = restore_backup(backup, target, LOCK)
    assert created and (target / "context.json").is_file()
    assert not [*target.rglob("audit.log*"), *target.rglob("durable.db*")]
