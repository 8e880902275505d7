"""The changelog of a task: the durable route that holds its checkpoints when it has failover.

- `TaskChangelog` claims it for one run, and then commits to it. The order of the stored records decides
  which run is fenced.
- `ChangelogReader` restores the state from it. A standby keeps a reader open, so that it already has a
  large state when it takes over.
- `ChangelogTrimmer` removes the records that no successor needs, and
  only those that a finished round has replaced.
"""

import asyncio
import contextlib
import os
from typing import Any, Final

import msgspec

from meshfold_consensus import Lease
from meshfold_core.errors import Fenced, StoreDamaged, StoreUnavailable, TooLarge
from meshfold_core.model.route import Route
from meshfold_core.operators.layers import Rewrite
from meshfold_core.ports.invariants import register_invariants
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.records import (
    CHANGELOG_RECORD,
    FRAME_BYTES,
    ChangelogRecord,
    Commit,
    OutputBatch,
    SavedParts,
    next_number,
)
from meshfold_mesh.consumers.checkpoints.round_schedule import RoundSchedule
from meshfold_mesh.consumers.failover.commit_limit import CommitLimit
from meshfold_mesh.consumers.failover.local_copy import LocalCopy
from meshfold_mesh.consumers.runner import TaskDefinition
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import DurableLog, LogReader, ProducerId, Sections
from meshfold_mesh.protocol.store import WRITERS_TOLD_MAX
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_security import Identity

__all__ = ("LARGE_STATE_BYTES", "ChangelogReader", "ChangelogTrimmer", "TaskChangelog", "changelog_bytes")


class ChangelogReader:
    """The state after the records that were read so far.

    :param log_reader: reads the changelog from its first record
    :param generation: the generation of the store before the log reader was created
    """

    def __init__(self, log_reader: LogReader, generation: str) -> None:
        self.log_reader = log_reader
        self.generation = generation
        self.state = ChangelogState()
        self.rounds = RoundSchedule(PAUSE_BYTES, PAUSE_RECORDS)
        #: The sequence number after the last valid record. A large record has several entries.
        self._next_seq = 0
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that the state is valid, and that only records since the last finished round are kept."""
        self.state.check_invariants()
        assert len(self.state.after_gap) <= self.rounds.records, "replaced commits stay in memory"

    def apply(self, batch: Batch, token_max: int | None = None) -> bool:
        """Apply the next batch from the log reader. Return whether it is a valid record.

        :param token_max: a record with a higher token is forged
        """
        data = batch.payload or b""
        counts = ends_round = False
        # Every run rejects an invalid record. If it was a commit, the next one is unreachable.
        with contextlib.suppress(msgspec.MsgspecError):
            record = CHANGELOG_RECORD.decode(data)
            counts = (token_max is None or record.token <= token_max) and self.state.apply(
                record, self._next_seq
            )
            ends_round = counts and record.kind == "commit" and record.ends_round
        self.rounds.record_stored(len(data) + FRAME_BYTES, ends_round=ends_round)
        if counts:
            self._next_seq = batch.seq + 1
        return counts

    async def follow(self) -> None:
        """Read until cancelled. It raises the errors of `LogReader.next`."""
        async for batch in self.log_reader:
            self.apply(batch)


#: Seconds after which a stored record counts as lost, if the broker has nothing more to deliver.
READ_S: Final = 5.0
#: Number of consecutive records that may be lost before the run stops.
ATTEMPTS_MAX: Final = 4
#: The records or bytes between two rounds. The voters learn of at least one in so many commits.
PAUSE_RECORDS: Final = 128
PAUSE_BYTES: Final = 1024 * 1024
#: Above this state size, standbys follow the changelog, and a run does not start with a round.
LARGE_STATE_BYTES: Final = 1024 * 1024
#: An oversized commit is attributed to the state if the state uses these fractions of `state_bytes`, both now
#: and in the last commit. Otherwise it is attributed to the step, through its outputs or its additions to the
#: state.
STATE_PART: Final = 0.9
EARLIER_STATE_PART: Final = 0.5
#: The results of windows are larger than their state, and many may end at once. So
#: a commit may exceed `state_bytes` by this multiple of the state, up to this part of it.
RESULT_FACTOR: Final = 3
EXTRA_PART: Final = 1.5


def changelog_bytes(spec: TaskDefinition) -> int:
    """Return the space that a changelog needs.

    That is two rounds. Each has the state, as much of changes, and may end with a commit of the largest size.
    """
    return int(2 * (3 + EXTRA_PART) * spec.state_bytes) + 2 * PAUSE_BYTES


class TaskChangelog:
    """Writes records, and reads each of them back."""

    def __init__(
        self, log: DurableLog, reader: ChangelogReader, spec: TaskDefinition, lease: Lease, copy: LocalCopy
    ) -> None:
        self._log = log
        self._reader = reader
        self._log_reader = reader.log_reader
        self._spec = spec
        self._lease = lease
        self._copy = copy
        self._route = spec.name.changelog
        self._producer_id = ProducerId.named(spec.name.election, os.urandom(8))
        self._written = 0
        #: The total size of this run's records.
        self.written_bytes = 0
        self.limit = CommitLimit()
        #: the number of the last commit that this run has sent, even if it was not read back
        self.last_sent = 0
        self.rounds = reader.rounds
        self._needs_copy = False
        self._unmarked = 0
        self._has_begun_round = False
        #: Whether the last finished round has only records of this run.
        self.has_own_round = False
        #: A commit to report to the voters: the last of each round, and one in every `PAUSE_RECORDS`.
        self.next_mark = 0
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that the voters learn of commits in time, and only of stored ones."""
        assert self.next_mark <= min(self.state.number, self.last_sent), "an unstored commit is marked"
        assert self.next_mark or not self.has_own_round, "a round is not marked"
        assert 0 <= self._unmarked < PAUSE_RECORDS, "too many commits are not marked"

    @property
    def state(self) -> ChangelogState:
        """The last commit."""
        return self._reader.state

    @property
    def generation(self) -> str:
        """The generation of the store before the changelog was read."""
        return self._reader.generation

    @property
    def mark(self) -> int:
        """The number of the last commit that the voters knew of when reading began, after `claim`."""
        known = self._log_reader.entries.following.routes.get(self._route.address)
        return 0 if known is None else known.mark

    @property
    def writers(self) -> set[str] | None:
        """The nodes that have ever declared the changelog, or None if there are too many.

        Valid after `claim`.
        """
        told = self._log_reader.entries.following.writers
        return (
            {Identity.parse(writer.identity).name for writer in told}
            if len(told) < WRITERS_TOLD_MAX
            else None
        )

    async def claim(self, *, skips_forged: bool = False) -> None:
        """Fence all earlier runs, and read what they have committed.

        :param skips_forged: whether to skip the stored records with a higher token. None was issued while the
            lease is valid. The caller has to replace them with a copy, because other readers apply them
        :raises Fenced: if a later run has begun
        :raises StoreDamaged: if the broker does not keep the records
        """
        # Read first: a node that cannot must not fill the changelog with claims,
        # which would push the state out.
        async for batch in self._log_reader.backlog():
            self._reader.apply(batch, self._lease.token.number if skips_forged else None)
            self._check_fence()
        self._check_fence()
        for _ in range(ATTEMPTS_MAX):
            if await self._write(ChangelogRecord("claim", self._lease.token.number)):
                if self.state.size_bytes <= LARGE_STATE_BYTES:
                    self.rounds.request()
                return
        raise self._not_stored()

    @property
    def events_max(self) -> int:
        """The most input events of the next commit."""
        return self.limit.events(self._spec.state_bytes - self.state.size_bytes)

    def request_copy(self) -> None:
        """Have the next commit repeat the whole state, because the changelog may lack a part of it."""
        self._needs_copy = True

    async def commit(
        self, parts: SavedParts, outputs: list[OutputBatch], rewrite: Rewrite, size_bytes: int | None = None
    ) -> None:
        """Store a state with its outputs, atomically.

        When this returns, every later run finds them. It raises the errors of `claim`.

        :param size_bytes: the size of the state, if the parts contain layers that replace each other
        :raises TooLarge: if they exceed `state_bytes`
        """
        state = self.state
        size_bytes = state.size_with(parts) if size_bytes is None else size_bytes
        self._check_size(size_bytes, sum(output.size_bytes for output in outputs))
        token = self._lease.token.number
        first = next_number(state.number, token)
        is_copy = self._needs_copy or not state.number
        for number in range(first, first + ATTEMPTS_MAX):
            # If an attempt was applied after all, its increments must not be appended again.
            parts = state.unchanged() if state.number >= first else parts
            if is_copy := is_copy or number > first:
                commit = state.copy(token, number, parts, outputs)
            else:
                commit = state.change(token, number, parts, outputs, rewrite)
            commit.size_bytes = size_bytes
            before_bytes = self.written_bytes
            if await self._write_all(commit):
                stored_bytes = self.written_bytes - before_bytes + FRAME_BYTES
                self.rounds.record_commit(rewrite, stored_bytes, is_copy=is_copy)
                self._record_commit(commit)
                await self._copy.add(commit, stored_bytes, state)
                state.parts.compress()
                return
        raise self._not_stored()

    async def _write_all(self, commit: Commit) -> bool:
        for record in commit.records():
            if not await self._write(record):
                return False
        return True

    def _record_commit(self, commit: Commit) -> None:
        self._needs_copy = False
        self._has_begun_round |= commit.begins_round
        self.has_own_round |= commit.ends_round and self._has_begun_round
        self._unmarked += 1
        if commit.ends_round or self._unmarked >= PAUSE_RECORDS:
            self.next_mark = self.state.number
            self._unmarked = 0

    def _check_size(self, state_bytes: int, output_bytes: int) -> None:
        size = state_bytes + output_bytes
        limit = self._spec.state_bytes
        extra_bytes = min(RESULT_FACTOR * max(state_bytes, self.state.size_bytes), EXTRA_PART * limit)
        if state_bytes > limit or size > limit + extra_bytes:
            was_large = self.state.size_bytes >= limit * EARLIER_STATE_PART
            raise TooLarge(
                f"the state and outputs of {self._spec.name.election} have {size} bytes, above {limit}",
                fix="raise state_bytes; the consumer then continues from its last commit",
                item=self._spec.name.consumer,
                size_bytes=size,
                limit_bytes=limit,
                because="state" if was_large and state_bytes >= limit * STATE_PART else "step",
            )

    def _not_stored(self) -> StoreDamaged:
        path = self._route.text
        return StoreDamaged(f"the broker does not return what it stored of {path}", path=path, offset=0)

    async def _write(self, record: ChangelogRecord) -> bool:
        """Append a record, and read the changelog up to it. Return whether it is known to be valid."""
        self._lease.check()
        data = CHANGELOG_RECORD.encode(record)
        self._written += 1
        self.written_bytes += len(data)
        self.last_sent = record.number
        now = asyncio.get_running_loop().time
        with contextlib.suppress(StoreDamaged):
            batch = Sections(self._written, 1, b"", data)
            async with (
                self._log.jetstream.uplink.commit_lock if self.limit.is_slow else contextlib.nullcontext()
            ):
                began = now()
                await self._log.append(self._route, batch, producer_id=self._producer_id, token=record.token)
                counts = await self._read_back()
            if counts:
                self.limit.record_write(len(data) + FRAME_BYTES, now() - began)
                if self.limit.is_slow:
                    self._log.jetstream.uplink.record_slow_commit()
                return True
        return False

    async def _read_back(self) -> bool:
        loop = asyncio.get_running_loop()
        end = loop.time() + READ_S
        while loop.time() < end or not self._log_reader.caught_up:
            if (batch := await self._log_reader.poll()) is not None:
                counts = self._apply(batch)
                if (batch.incarnation, batch.first_seq) == (self._producer_id.incarnation, self._written):
                    return counts
        return False

    def _apply(self, batch: Batch) -> bool:
        counts = self._reader.apply(batch)
        self._check_fence()
        return counts

    def _check_fence(self) -> None:
        if self.state.token > (token := self._lease.token).number:
            raise Fenced(
                f"another node has taken over {token.election}",
                name=token.election,
                token=token.number,
                highest=self.state.token,
            )


class ChangelogTrimmer:
    """Trims the changelog after the commits of one run, within one generation of the stream."""

    def __init__(self, log: DurableLog, route: Route[Any], changelog: TaskChangelog) -> None:
        self._log = log
        self._route = route
        self._changelog = changelog
        self._committed = asyncio.Event()
        self._marked = 0

    def committed(self) -> None:
        """Signal that a commit was stored."""
        self._committed.set()

    async def run(self) -> None:
        """Trim until cancelled.

        If the voters or the broker do not respond, retry after the next commit.
        """
        while True:
            await self._committed.wait()
            self._committed.clear()
            await self.trim()

    async def trim(self) -> None:
        """Try once to remove what is before the last finished round."""
        changelog = self._changelog
        with contextlib.suppress(*TRANSIENT, StoreUnavailable):
            if self._marked != (mark := changelog.next_mark):
                await self._log.declarations.trim(
                    self._route, changelog.state.first_position, changelog.generation, mark
                )
                self._marked = mark
