"""A copy of a task's last commits on disk of the node that wrote them, in case the broker loses them."""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import Any, Final

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import cancel_and_wait
from meshfold_core.errors import FrameRejected, GrantDenied
from meshfold_core.logs import get_logger
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.records import CHANGELOG_RECORD, ChangelogRecord, ChangelogState
from meshfold_mesh.durable import DurableLog, Sections
from meshfold_mesh.durable.disk.local_store import LocalStore, OutboxTotals
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.entry import EntryHeader, pack, unpack
from meshfold_mesh.member.this_node import ThisNode

__all__ = ("LocalCopy",)

#: Seconds that a commit waits for the disk. After that the task continues, and the copy follows.
DISK_S: Final = 0.5
#: Seconds without writing after an error.
RETRY_S: Final = 1.0
#: Maximum number of commits that wait for the disk. Beyond that, a snapshot replaces them.
WAITING_MAX: Final = 256
WAITING_BYTES_MAX: Final = 16 * 1024 * 1024
#: Bytes of a record in one frame.
PART_BYTES: Final = 512 * 1024

_log = get_logger("meshfold.mesh")


class LocalCopy:
    """A snapshot and the changes after it, as rows with the numbers of their commits.

    They are encrypted in the same way as the changelog.
    """

    def __init__(
        self, me: ThisNode, scope: Scope, log: DurableLog, store: LocalStore, changelog: Route[Any]
    ) -> None:
        self._me = me
        self._scope = scope
        self._log = log
        self._store = store
        self._changelog = changelog
        self._key = f"copy of {changelog.address}"
        #: the commits that wait for the disk, each with its encoding,
        #: and the number of the last one that was added
        self._waiting: deque[tuple[ChangelogRecord, bytes]] = deque()
        self._last = 0
        self._writing: asyncio.Task[object] | None = None
        self._retry_at = 0.0

    async def load(self) -> ChangelogState:
        """Return the last commit, or an empty state if it is outdated or unreadable.

        It raises the errors of `LocalStore` and `VoterClient.ask`.
        """
        state = ChangelogState()
        last = (await self._store.totals(self._key)).last
        known = await self._log.state(self._changelog) if last else None
        # A changelog without a mark was purged.
        if known is None or not 0 < known.mark <= last:
            return state
        after = 0
        try:
            while rows := await self._store.rows(self._key, after, PART_BYTES):
                for row in rows:
                    state.apply(await self._open(row))
                after = rows[-1].number
        except (FrameRejected, GrantDenied, msgspec.MsgspecError) as error:
            _log.warning("this node's copy of %s is not used: %s", self._changelog.text, error)
            return ChangelogState()
        return state

    async def _open(self, row: Row) -> ChangelogRecord:
        route = self._changelog
        writer = self._me.identity
        parts = [
            await self._log.opener.open_bound(route, route.addr, frame, writer)
            for frame in unpack(row.frames)
        ]
        return CHANGELOG_RECORD.decode(b"".join(part.payload or b"" for part in parts if part))

    async def add(self, record: ChangelogRecord, data: bytes, state: ChangelogState) -> None:
        """Write a valid commit, whose result is `state`.

        A disk error is reported as a problem of the node.

        :param data: the encoded record
        """
        waiting_bytes = sum(len(waiting) for _, waiting in self._waiting)
        is_full = len(self._waiting) >= WAITING_MAX or waiting_bytes >= WAITING_BYTES_MAX
        if is_full or self._scope.loop.time() < self._retry_at:
            return
        is_catching_up = record.kind == "change" and record.after != self._last
        if is_catching_up:
            record = ChangelogRecord(
                "snapshot", record.token, record.number, dict(state.joined()), record.outputs
            )
            data = CHANGELOG_RECORD.encode(record)
        self._waiting.append((record, data))
        self._last = record.number
        if self._writing is None or self._writing.done():
            self._writing = self._scope.spawn(f"writing the {self._key}", self._write_all())
            if not is_catching_up or len(data) <= PART_BYTES:
                await asyncio.wait([self._writing], timeout=DISK_S)

    async def _write_all(self) -> None:
        problem = f"only the broker has the state in {self._changelog.text}"
        while self._waiting:
            write = partial(self._write, *self._waiting.popleft())
            if await self._scope.attempt(self._key, write, problem=problem):
                self._retry_at = self._scope.loop.time() + RETRY_S
                self._discard()

    def _discard(self) -> None:
        """Discard the queued commits, so that the next commit is written as a snapshot."""
        self._waiting.clear()
        self._last = 0

    async def _write(self, record: ChangelogRecord, data: bytes) -> None:
        route = self._changelog
        stamp = await self._log.wait_for_stamp(route)
        sealed: list[bytes] = []
        for at in range(0, len(data), PART_BYTES):
            if at:
                await asyncio.sleep(0)
            sealed += self._log.seal(
                route, Sections(1, 1, b"", data[at : at + PART_BYTES]), stamp, EntryHeader()
            )
        frames = pack(sealed)
        await self._store.write([Row(self._key, record.number, 0, 0, frames)], {})
        if record.kind == "snapshot":
            await self._store.evict(self._key, OutboxTotals(record.number - 1), before_ms=1)

    async def stop(self) -> None:
        """Stop writing, at the end of a run."""
        await cancel_and_wait([self._writing] if self._writing else [])
        self._discard()
        self._scope.clear(self._key)
