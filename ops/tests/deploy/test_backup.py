"""The backups of a voter: when it writes them, which it keeps, and what a restore refuses."""

from pathlib import Path

import msgspec
import pytest

from mesh.tests.support.separate_folders import LOCK, founded
from mesh.tests.support.shreddable import rules_for
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock
from meshfold_mesh.member.enrolment.backup_file import Backup, create_backup, open_backup
from meshfold_mesh.voter.backup_schedule import BACKUP_CHECK_S, DAYS_KEPT, RETRIES
from meshfold_ops.deploy.backup import restore_backup
from meshfold_security.backup import DOMAIN, SealedBackup
from meshfold_security.key_tree import wrap

pytestmark = pytest.mark.slow


async def test_a_wrong_key_a_damaged_file_and_a_folder_in_use_are_refused(tmp_path: Path) -> None:
    target = tmp_path / "new" / "hub"
    async with founded(tmp_path, "hub"):
        for name in ("audit.log.1", "durable.db-wal"):
            (tmp_path / "hub/nodes/hub" / name).touch()
        raw = create_backup(tmp_path / "hub", 1234)
    assert b"context.json" not in raw
    for data, lock, says in (
        (raw, RootLock(key=bytes(32)), "wrong passphrase or key"),
        (raw[:-100] + bytes([raw[-100] ^ 1]) + raw[-99:], LOCK, "was changed"),
        (raw[:-1], LOCK, "was changed"),
        (raw[1:], LOCK, "not a backup"),
    ):
        with pytest.raises(ConfigError, match=says):
            open_backup(data, lock, "file")

    backup = open_backup(raw, LOCK, "file")
    (target / "kept").mkdir(parents=True)
    with pytest.raises(ConfigError, match="not empty"):
        restore_backup(backup, target, LOCK)
    (target / "kept").rmdir()
    restore_backup(backup, target, LOCK)
    assert backup.created_ms == 1234 and (target / "context.json").is_file()
    assert not [*target.rglob("audit.log*"), *target.rglob("durable.db*")]


def test_the_public_key_is_not_enough_to_forge_a_backup(tmp_path: Path) -> None:
    ours = AuthorityFolder.found(tmp_path / "authority", bytes(16), LOCK, 0)
    theirs = AuthorityFolder.found(tmp_path / "theirs", bytes(16), LOCK, 0)
    key_path = ours.path / "backup.pub"
    sealed_root = (ours.path / "root.sealed").read_bytes()

    def signed_by(signer: AuthorityFolder, named: AuthorityFolder, name: str = "file") -> bytes:
        certificate = named.issuer.certificate.raw
        content = msgspec.msgpack.encode(Backup(0, {name: b""}))
        fields = (sealed_root, certificate, wrap(content, key_path.read_bytes()[:32], DOMAIN + certificate))
        signature = signer.issuer.sign(DOMAIN, msgspec.msgpack.encode(fields))
        return b"meshfold-backup/4\n" + SealedBackup(*fields, signature).encode()

    assert open_backup(signed_by(ours, ours), LOCK, "file").files == {"file": b""}
    for named in (ours, theirs):
        with pytest.raises(ConfigError, match="no voter of its mesh has signed it"):
            open_backup(signed_by(theirs, named), LOCK, "file")
    with pytest.raises(ConfigError, match="outside"):
        open_backup(signed_by(ours, ours, "../file"), LOCK, "file")

    (tmp_path / "voter").mkdir()
    key_path.write_bytes((theirs.path / "backup.pub").read_bytes())
    with pytest.raises(ConfigError, match="the root has not signed the key"):
        create_backup(tmp_path, 0)


def backups_of(mesh: SimulatedMesh) -> list[Path]:
    return sorted((mesh.folder("hub") / "backups").glob("*"))


async def test_a_voter_keeps_the_backups_of_a_week_and_reports_a_failure(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    in_the_way = mesh.folder("hub") / "backups"
    in_the_way.touch()
    await mesh.skip(2 * BACKUP_CHECK_S)
    assert any("hub: cannot write a backup" in problem for problem in (await mesh.status()).problems)
    in_the_way.unlink()
    await mesh.advance(RETRIES.max_s + 1)
    assert not (await mesh.status()).problems
    (first,) = backups_of(mesh)

    await mesh.restart("hub")
    await mesh.skip("1h")
    assert backups_of(mesh) == [first]

    await mesh.skip("10d")
    kept = backups_of(mesh)
    assert first not in kept and DAYS_KEPT - 1 <= len(kept) <= DAYS_KEPT + 2
    restored = await mesh.command(
        f"voter restore {kept[-1]} --state-dir {tmp_path}/new --key-file {mesh.root_key} --yes"
    )
    assert "it contains the voter hub" in restored.out


async def test_a_restart_hides_no_failure_and_a_truncated_backup_is_replaced(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    in_the_way = mesh.folder("hub") / "backups"
    in_the_way.touch()
    await mesh.restart("hub")
    await mesh.advance("20s")
    assert any("hub: cannot write a backup" in problem for problem in (await mesh.status()).problems)
    in_the_way.unlink()
    await mesh.advance(RETRIES.max_s + 1)
    (first,) = backups_of(mesh)
    first.write_bytes(first.read_bytes()[:-1])
    await mesh.skip(2 * BACKUP_CHECK_S)
    assert backups_of(mesh)[-1] != first


async def test_a_retirement_is_saved_soon_and_a_shredded_key_leaves_the_backups(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge, _ = await mesh.start("edge", "guest")
    secret = route("edge", "line", "secret", schema=Schema.int())
    await mesh.apply(rules_for(secret))
    await edge.bridge.share(secret).ready()
    await mesh.skip(2 * BACKUP_CHECK_S)
    (first,) = backups_of(mesh)
    await mesh.stop("guest")
    await mesh.command("node retire guest")
    await mesh.skip(2 * BACKUP_CHECK_S)
    earlier = backups_of(mesh)
    assert len(earlier) == 2 and first in earlier

    shred = await mesh.command("key shred edge/line/secret 1", check=False)
    assert "is shredded at edge, hub" in shred.out
    await mesh.skip(2 * BACKUP_CHECK_S)
    (only,) = backups_of(mesh)
    assert only not in earlier
