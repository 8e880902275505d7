"""Scheduled backups: a voter writes them to the folder `backups`, and deletes the old ones.

The file names are the schedule's only state, so a restart changes nothing. A name contains the voter, the
time, and a digest of the state that every backup must include: the revocations, the voters and the key
epochs. A second digest covers the shredded epochs.

- A backup is due when the newest one is a day old or truncated, or when either digest has changed.
- The newest backup of each of the last `DAYS_KEPT` days is retained, as is the second newest overall.
- A backup that contains a key that has since been shredded is deleted.
- Nothing is deleted before the new backup is on disk.
"""

import asyncio
import contextlib
import hashlib
import re
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Backoff, uninterrupted
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.enrolment.backup_file import create_backup, is_complete
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust

__all__ = ("BACKUP_CHECK_S", "BackupSchedule")

FOLDER: Final = "backups"
#: Seconds between two checks, and before the first check of a new voter.
BACKUP_CHECK_S: Final = 300.0
#: Seconds before the first check after a restart, which must not hide a failure for long.
RESTART_CHECK_S: Final = 10.0
RETRIES: Final = Backoff(1.0, 15.0)
DAY_MS: Final = 86_400_000
DAYS_KEPT: Final = 7
_TIME: Final = "%Y%m%dT%H%M%SZ"


class _Saved(NamedTuple):
    created_ms: int
    policy: str
    shredded: str
    path: Path


class BackupSchedule:
    """The backups of one voter."""

    def __init__(self, me: ThisNode, trust: MeshTrust) -> None:
        self._me = me
        self._trust = trust
        self._folder = me.context.state_dir / FOLDER
        self._names = re.compile(rf"{re.escape(me.name)}-(\d{{8}}T\d{{6}}Z)-(\w{{8}})-(\w{{8}})\.backup")

    def start(self, scope: Scope) -> None:
        """Check every `BACKUP_CHECK_S` from now on.

        A failure is reported as a problem of the node, and is retried until it succeeds.
        """

        async def check() -> None:
            await scope.retrying("backup", self._write_if_due, RETRIES, problem="cannot write a backup")

        async def begin() -> None:
            await asyncio.sleep(RESTART_CHECK_S if has_folder else BACKUP_CHECK_S)
            scope.every("backups", BACKUP_CHECK_S, check)

        has_folder = self._folder.exists()
        scope.spawn("first backup", begin())

    def newest_ms(self) -> int | None:
        """Return the Unix time of the newest backup in the folder, ignoring those dated in the future."""
        now_ms = self._me.clock.now_ms()
        return max((saved.created_ms for saved in self._saved() if saved.created_ms <= now_ms), default=None)

    async def _write_if_due(self) -> None:
        """Write a backup if one is due, and delete obsolete ones.

        Raises the same errors as `create_backup`.
        """
        record = self._trust.policy.record
        rotations = record.epochs.rotations
        policy = _digest(
            (record.voters, *sorted(record.revoked), *(rotation.encode() for rotation in rotations))
        )
        shredded = _digest(rotation.encode() for rotation in rotations if rotation.shredded)
        if (writer := self._me.store.restart_state.writer) is not None:
            # Wait for the writer, which erases the shredded keys.
            await writer.settled()
        await uninterrupted(self._update(policy, shredded))

    async def _update(self, policy: str, shredded: str) -> None:
        now_ms = self._me.clock.now_ms()
        name = (
            f"{self._me.name}-{datetime.fromtimestamp(now_ms / 1000, UTC):{_TIME}}-{policy}-{shredded}.backup"
        )
        await asyncio.to_thread(self._write_and_prune, _Saved(now_ms, policy, shredded, self._folder / name))

    def _write_and_prune(self, wanted: _Saved) -> None:
        # A wrong clock may have dated some backups in the future. Delete those first.
        saved = sorted(self._saved(), key=lambda old: (old.created_ms <= wanted.created_ms, old.created_ms))
        if not saved or not _is_current(saved[-1], wanted):
            self._write(wanted)
            saved = [*(old for old in saved if old.path != wanted.path), wanted]
        usable = [old for old in saved if old.shredded == wanted.shredded]
        recent = (old for old in usable if 0 <= wanted.created_ms - old.created_ms < DAYS_KEPT * DAY_MS)
        kept = [*{old.created_ms // DAY_MS: old for old in recent}.values(), *usable[-2:]]
        for old in saved:
            if old not in kept:
                old.path.unlink(missing_ok=True)

    def _write(self, wanted: _Saved) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        try:
            write_private(wanted.path, create_backup(self._me.context.state_dir, wanted.created_ms))
        finally:
            # Partial files from a crash or a full disk must not use up the space for the control log.
            for path in self._folder.glob("*.new"):
                if self._names.fullmatch(path.stem):
                    path.unlink(missing_ok=True)

    def _saved(self) -> list[_Saved]:
        saved: list[_Saved] = []
        for path in sorted(self._folder.glob("*.backup")):
            match = self._names.fullmatch(path.name)
            # Never delete a file whose name does not match the pattern.
            with contextlib.suppress(ValueError):
                if match is not None:
                    created_ms = int(datetime.fromisoformat(match[1]).timestamp() * 1000)
                    saved.append(_Saved(created_ms, match[2], match[3], path))
        return saved


def _is_current(newest: _Saved, wanted: _Saved) -> bool:
    is_young = 0 <= wanted.created_ms - newest.created_ms < DAY_MS
    is_same = (newest.policy, newest.shredded) == (wanted.policy, wanted.shredded)
    return is_young and is_same and is_complete(newest.path.read_bytes())


def _digest(parts: Iterable[bytes]) -> str:
    return hashlib.sha256(b"".join(parts)).hexdigest()[:8]
