"""A copy of a task's last commits on disk of the node that wrote them, in case the broker loses them.

A power failure stops the broker and the nodes together, so memory is not enough. The copy is written before
the outputs are published: otherwise new outputs could get the numbers of published ones after a crash. It is
no outbox, because a refill changes the order of records, which decides who is fenced.
"""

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
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.records import CHANGELOG_RECORD, ChangelogRecord, Commit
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
#: The commits that wait for the disk may be as large as this, or as the state. Beyond that, a copy of the
#: state replaces them.
WAITING_BYTES_MAX: Final = 16 * 1024 * 1024
#: Bytes of a record in one frame.
PART_BYTES: Final = 512 * 1024

_log = get_logger("meshfold.mesh")


class LocalCopy:
    """The records since the last finished round, as rows.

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
        #: the commits that wait for the disk, each with its size, and the sum of these
        self._waiting: deque[tuple[Commit, int]] = deque()
        self._waiting_bytes = 0
        #: the number of the last commit that was added
        self._last = 0
        #: the number of the last row, if that is known, and of the first row of the present round
        self._last_row: int | None = None
        self._round_row = 0
        self._writing: asyncio.Task[object] | None = None
        self._retry_at = 0.0

    async def load(self) -> ChangelogState:
        """Return the last commit, or an empty state if it is outdated or unreadable.

        It raises the errors of `LocalStore` and `VoterClient.ask`.
        """
        state = ChangelogState()
        has_rows = (await self._store.totals(self._key)).last
        known = await self._log.state(self._changelog) if has_rows else None
        # A changelog without a mark was purged.
        if known is None or not known.mark:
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
        return state if known.mark <= state.number else ChangelogState()

    async def _open(self, row: Row) -> ChangelogRecord:
        route = self._changelog
        writer = self._me.identity
        parts = [
            await self._log.opener.open_bound(route, route.addr, frame, writer)
            for frame in unpack(row.frames)
        ]
        return CHANGELOG_RECORD.decode(b"".join(part.payload or b"" for part in parts if part))

    async def add(self, commit: Commit, size_bytes: int, state: ChangelogState) -> None:
        """Write a valid commit, whose result is `state`.

        A disk error is reported as a problem of the node.
        """
        is_full = self._waiting_bytes >= max(WAITING_BYTES_MAX, state.parts.stored_bytes)
        if is_full or self._scope.loop.time() < self._retry_at:
            return
        is_catching_up = commit.after != self._last and not (commit.begins_round and commit.ends_round)
        if is_catching_up:
            commit = state.copy(commit.token, commit.number, state.unchanged(), commit.outputs)
            size_bytes = state.parts.stored_bytes
        self._waiting.append((commit, size_bytes))
        self._waiting_bytes += size_bytes
        self._last = commit.number
        if self._writing is None or self._writing.done():
            self._writing = self._scope.spawn(f"writing the {self._key}", self._write_all())
            if not is_catching_up or size_bytes <= PART_BYTES:
                await asyncio.wait([self._writing], timeout=DISK_S)

    async def _write_all(self) -> None:
        problem = f"only the broker has the state in {self._changelog.text}"
        while self._waiting:
            commit, size_bytes = self._waiting.popleft()
            self._waiting_bytes -= size_bytes
            if await self._scope.attempt(self._key, partial(self._write, commit), problem=problem):
                self._retry_at = self._scope.loop.time() + RETRY_S
                self._discard()

    def _discard(self) -> None:
        """Discard the queued commits, so that the next commit repeats the whole state."""
        self._waiting.clear()
        self._last = self._waiting_bytes = self._round_row = 0
        self._last_row = None

    async def _write(self, commit: Commit) -> None:
        if self._last_row is None:
            self._last_row = (await self._store.totals(self._key)).last
        if commit.begins_round:
            self._round_row = self._last_row + 1
        for record in commit.records():
            frames = await self._seal(CHANGELOG_RECORD.encode(record))
            self._last_row += 1
            await self._store.write([Row(self._key, self._last_row, 0, 0, frames)], {})
        if commit.ends_round and self._round_row:
            await self._store.evict(self._key, OutboxTotals(self._round_row - 1), before_ms=1)
            self._round_row = 0

    async def _seal(self, data: bytes) -> bytes:
        route = self._changelog
        stamp = await self._log.sealer.wait_for_stamp(route)
        sealed: list[bytes] = []
        for at in range(0, len(data), PART_BYTES):
            if at:
                await asyncio.sleep(0)
            sealed += self._log.sealer.seal(
                route, Sections(1, 1, b"", data[at : at + PART_BYTES]), stamp, EntryHeader()
            )
        return pack(sealed)

    async def stop(self) -> None:
        """Stop writing, at the end of a run."""
        await cancel_and_wait([self._writing] if self._writing else [])
        self._discard()
        self._scope.clear(self._key)
