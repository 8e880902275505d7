"""The journal of a task in one term: claim it, then commit. The order of the stored records decides who is fenced."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Mapping
from typing import Final

import msgspec

from meshfold.consensus import Lease
from meshfold.core.errors import Fenced, StoreDamaged, TooLarge
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.store import DurableLog, Follower, Origin, Sections
from meshfold.mesh.work.local_copy import LocalCopy
from meshfold.mesh.work.records import JournalRecord, JournalState, OutputBatch, next_number
from meshfold.mesh.work.task import TaskSpec

__all__ = ("TaskJournal", "journal_bytes")

#: Seconds after which a stored record counts as lost, if the broker has nothing more to deliver.
READ_S: Final = 5.0
#: Records in a row that may be lost before the term ends.
ATTEMPTS_MAX: Final = 4
#: A snapshot follows after so many commits, or so many bytes if the state is smaller. This bounds the time of a takeover.
CHANGES_MAX: Final = 128
CHANGES_BYTES: Final = 1024 * 1024
#: The state is to blame for a commit that is too large if it takes these parts of `state_bytes`, now and in the last commit.
#: Otherwise the step is: by its outputs, or by what it has added.
STATE_PART: Final = 0.9
EARLIER_STATE_PART: Final = 0.5


def journal_bytes(spec: TaskSpec) -> int:
    """The space of a journal: a snapshot, changes of up to twice its size, the next snapshot, and their frames."""
    return 4 * spec.state_bytes + CHANGES_BYTES


def _size_of(parts: Mapping[str, bytes]) -> int:
    return sum(len(name) + len(data) for name, data in parts.items())


class TaskJournal:
    """Writes records, and reads each of them back.

    :param follower: reads the journal from its first record
    """

    def __init__(
        self, log: DurableLog, follower: Follower, spec: TaskSpec, lease: Lease, copy: LocalCopy
    ) -> None:
        self._log = log
        self._follower = follower
        self._spec = spec
        self._lease = lease
        self._copy = copy
        self._route = spec.name.journal
        self._origin = Origin.logical(spec.name.election.encode(), os.urandom(8))
        self._written = 0
        self._changes = CHANGES_MAX
        self._changes_bytes = 0
        self.state = JournalState()
        #: where the last snapshot is in the store, and its number; earlier records are not needed
        self.snapshot_seq = self.snapshot_number = 0

    @property
    def mark(self) -> int:
        """The number of the last snapshot that the voters know of, after `claim`."""
        known = self._follower.entries.following.routes.get(self._route.address)
        return 0 if known is None else known.mark

    async def claim(self) -> None:
        """Fence all earlier terms, and read what they have committed.

        :raises Fenced: if a later term has begun
        :raises StoreDamaged: if the broker does not keep the records
        """
        # Read first: a node that cannot must not fill the journal with claims, which would push the state out.
        async for batch in self._follower.backlog():
            self._apply(batch)
        for _ in range(ATTEMPTS_MAX):
            if await self._write(JournalRecord("claim", self._lease.token.number)):
                return
        raise self._not_kept()

    def request_snapshot(self) -> None:
        """Make the next commit a snapshot."""
        self._changes = CHANGES_MAX

    async def commit(self, parts: dict[str, bytes], outputs: list[OutputBatch]) -> None:
        """Store a state with its outputs, in one write. When this returns, every later term finds them. Raises as `claim`.

        :raises TooLarge: if they exceed `state_bytes`
        """
        size = _size_of(parts)
        self._check_size(size, sum(len(output.meta) + len(output.payload) for output in outputs))
        token = self._lease.token.number
        first = next_number(self.state.number, token)
        for number in range(first, first + ATTEMPTS_MAX):
            if self._changes < CHANGES_MAX and self._changes_bytes < max(size, CHANGES_BYTES):
                if await self._write(
                    JournalRecord("change", token, number, self.state.changes(parts), outputs)
                ):
                    return
                self.request_snapshot()
            elif seq := await self._write(JournalRecord("snapshot", token, number, dict(parts), outputs)):
                self.snapshot_seq = seq
                self.snapshot_number = number
                self._changes = 0
                self._changes_bytes = 0
                return
        raise self._not_kept()

    def _check_size(self, state_bytes: int, output_bytes: int) -> None:
        size = state_bytes + output_bytes
        limit = self._spec.state_bytes
        if size > limit:
            was_large = _size_of(self.state.parts) >= limit * EARLIER_STATE_PART
            raise TooLarge(
                f"the state and outputs of {self._spec.name.election} have {size} bytes, above {limit}",
                fix="raise state_bytes; the work then continues from its last commit",
                item=self._spec.name.work,
                size_bytes=size,
                limit_bytes=limit,
                because="state" if was_large and state_bytes >= limit * STATE_PART else "step",
            )

    def _not_kept(self) -> StoreDamaged:
        path = self._route.text
        return StoreDamaged(f"the broker does not return what it stored of {path}", path=path, offset=0)

    async def _write(self, record: JournalRecord) -> int:
        """Append a record and read up to it. Return its place in the store, or 0 if it is not known to count."""
        self._lease.check()
        data = msgspec.msgpack.encode(record)
        self._written += 1
        self._changes += 1
        self._changes_bytes += len(data)
        with contextlib.suppress(StoreDamaged):
            batch = Sections(self._written, 1, b"", data)
            seq = await self._log.append(self._route, batch, origin=self._origin, token=record.token)
            if await self._read_back():
                if record.kind != "claim":
                    await self._copy.add(record, self.state)
                return seq
        return 0

    async def _read_back(self) -> bool:
        loop = asyncio.get_running_loop()
        end = loop.time() + READ_S
        while loop.time() < end or not self._follower.caught_up:
            if (batch := await self._follower.poll()) is not None:
                counts = self._apply(batch)
                if (batch.incarnation, batch.first_seq) == (self._origin.incarnation, self._written):
                    return counts
        return False

    def _apply(self, batch: Batch) -> bool:
        try:
            counts = self.state.apply(msgspec.msgpack.decode(batch.payload or b"", type=JournalRecord))
        except msgspec.MsgspecError:
            return False  # Not a record, for any term. If it was a commit, the next one is unreachable.
        if self.state.token > (token := self._lease.token).number:
            raise Fenced(
                f"another node has taken over {token.election}",
                name=token.election,
                token=token.number,
                highest=self.state.token,
            )
        return counts
