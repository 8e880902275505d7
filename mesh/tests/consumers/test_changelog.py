"""A changelog agrees with a dictionary, through lost writes, takeovers, trimming and data loss."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any, cast

import pytest

from mesh.tests.support.models import Model, Steps, check_model, next_state
from meshfold_core.errors import Fenced, NotLeader, StoreDamaged, StoreUnavailable, TooLarge
from meshfold_core.operators.state_changes import Increment
from meshfold_mesh.consumers.checkpoints.records import (
    CHANGELOG_RECORD,
    FRAME_BYTES,
    LEASE_COMMITS,
    ChangelogRecord,
    ChangelogState,
    OutputBatch,
)
from meshfold_mesh.consumers.failover import changelog as module
from meshfold_mesh.consumers.failover.changelog import (
    ATTEMPTS_MAX,
    READ_S,
    ChangelogReader,
    ChangelogTrimmer,
    TaskChangelog,
)
from meshfold_mesh.consumers.failover.commit_limit import BYTES_MIN, CommitLimit
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ProducerId, Sections
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.store import WRITERS_TOLD_MAX
from meshfold_testing.simulation import Simulation
from security.tests.parties import Mesh, Party

TASK = TaskName("sums", "0")
ROUTE = TASK.changelog
STATE_BYTES = 20
LARGE_STATE_BYTES = 5
CHANGES = 3


def outputs_of(size_bytes: int) -> list[OutputBatch]:
    return [OutputBatch("route", 1, 1, b"", bytes(size_bytes), b"")]


class StateModel(Model):
    """The records alone."""

    async def start(self) -> Steps:
        self.state = ChangelogState()
        self.records: list[ChangelogRecord] = []
        self.parts: dict[str, bytes] = {}
        #: each part as it was last written in full
        self.whole: dict[str, bytes] = {}
        self.token = self.number = 0
        await self.claim()
        await self.commit()
        return {self.commit: 8, self.claim: 1, self.crash_and_reopen: 2}

    async def claim(self) -> None:
        self.token += 1
        self.records.append(ChangelogRecord("claim", self.token))
        assert self.state.apply(self.records[-1])

    async def commit(self) -> None:
        state = self.state
        parts, result = next_state(self.chance, self.parts)
        replaced = {name: part for name, part in parts.items() if isinstance(part, bytes)}
        increments = {
            name: part.data for name, part in parts.items() if isinstance(part, Increment) and part.data
        }
        whole = {name: (self.whole | replaced)[name] for name in parts}
        whole_bytes = len(b"".join(whole.values()))
        assert state.sizes(parts) == (len(parts) + whole_bytes, len(b"".join(result.values())) - whole_bytes)
        assert state.added_bytes(parts) == sum(
            len(result[name][len(self.parts.get(name, b"")) :]) for name in parts
        )
        changed = {name: part for name, part in replaced.items() if part != self.whole.get(name)}
        assert state.changed_bytes(parts) == len(b"".join((changed | increments).values()))
        self.number += self.chance.randint(1, 2)
        create = state.snapshot if self.maybe(0.2) else state.change
        record = create(self.token, self.number, parts, outputs_of(self.number))
        if record.kind == "change":
            assert record.increments == increments
            assert not any(
                self.whole.get(name) == self.parts.get(name) == part for name, part in record.parts.items()
            )
        assert not state.apply(create(self.token - 1, self.number, parts, []))
        assert state.apply(record)
        assert not state.apply(record)
        self.records.append(record)
        self.parts = result
        self.whole = whole if record.kind == "change" else result

    async def crash_and_reopen(self) -> None:
        """The broker has lost one record, and the node has a copy of the state up to that one."""
        lost = max(0, len(self.records) - self.chance.randint(2, 5))
        local = ChangelogState()
        for record in self.records[:lost]:
            local.apply(record)
        restored = copy.deepcopy(local)
        local.apply(self.records[lost])
        await self.claim()
        rejected = [record for record in self.records[lost + 1 :] if not restored.apply(record)]
        restored.check_invariants()
        assert restored.unreachable == (rejected[-1].number if rejected else 0)
        if local.number > restored.number:
            restored.fill_gap(local)
        self.compare_state(restored)

    def compare_state(self, state: ChangelogState) -> None:
        state.check_invariants()
        assert (state.token, state.number, state.joined()) == (self.token, self.number, self.parts)
        assert (state.outputs, state.after_gap) == (outputs_of(self.number), [])
        assert state.size_bytes == len(b"".join(self.parts.values()))

    async def compare(self) -> None:
        self.compare_state(self.state)


def test_the_state_of_a_changelog_agrees_with_a_dictionary() -> None:
    check_model(StateModel, histories=8, steps=60)


class MemoryLog:
    """What a changelog uses of a `DurableLog`."""

    def __init__(self) -> None:
        self.batches: list[Batch] = []
        #: what happens to the next writes: `lost`, `unrecognized`, or `unknown` (stored, but with an error)
        self.faults: list[str] = []
        self.first_seq = self.mark = self.slow_commits = 0
        self.write_s = 0.0
        self.can_trim = True
        self.commit_lock = asyncio.Lock()
        self.jetstream = SimpleNamespace(uplink=self)

    def record_slow_commit(self) -> None:
        self.slow_commits += 1

    def store(self, data: bytes | None, incarnation: bytes = b"", number: int = 0) -> None:
        self.batches.append(
            Batch(len(self.batches) + 1, ROUTE, b"", b"", incarnation, number, 1, b"", b"", data)
        )

    async def append(self, route: object, batch: Sections, *, producer_id: ProducerId, token: int) -> int:
        assert (batch.count, len(producer_id.incarnation)) == (1, 8)
        self.last_number = batch.first_seq
        fault = self.faults.pop() if self.faults else ""
        await asyncio.sleep(self.write_s)
        if fault != "lost":
            # With another incarnation, it is applied, but its writer does not recognize it.
            self.store(
                batch.payload, b"" if fault == "unrecognized" else producer_id.incarnation, batch.first_seq
            )
        if fault == "unknown":
            raise StoreDamaged("the stream has changed")
        return len(self.batches)

    async def trim(self, route: object, seq: int, generation: str, mark: int) -> None:
        if not self.can_trim:
            raise StoreUnavailable("the broker is offline")
        assert mark > self.mark
        self.first_seq = seq
        self.mark = mark


class MemoryReader:
    """What a changelog uses of a `LogReader`."""

    def __init__(self, log: MemoryLog) -> None:
        self.log = log
        self.position = max(0, log.first_seq - 1)
        #: for each of the next polls that return nothing for a second: whether it seems to have caught up
        self.delays: list[bool] = []
        routes = {ROUTE.address: SimpleNamespace(mark=log.mark)} if log.mark else {}
        self.entries = SimpleNamespace(following=SimpleNamespace(routes=routes, writers=[]))

    @property
    def caught_up(self) -> bool:
        return self.delays[-1] if self.delays else self.position == len(self.log.batches)

    async def poll(self) -> Batch | None:
        if self.delays or self.caught_up:
            del self.delays[-1:]
            await asyncio.sleep(1)
            return None
        self.position += 1
        return self.log.batches[self.position - 1]

    async def backlog(self) -> AsyncIterator[Batch]:
        while not self.caught_up and (batch := await self.poll()):
            yield batch

    __aiter__ = backlog


class Leader:
    """One run of a task. It is also the lease and the local copy of its changelog."""

    def __init__(self, log: MemoryLog, token: int, state_bytes: int = STATE_BYTES) -> None:
        self.token = SimpleNamespace(number=token, election=TASK.election)
        self.is_valid = True
        self.copied: list[ChangelogRecord] = []
        self.source = MemoryReader(log)
        self.reader = ChangelogReader(cast(Any, self.source), "generation")
        task: Any = SimpleNamespace(name=TASK, state_bytes=state_bytes)
        self.changelog = TaskChangelog(cast(Any, log), self.reader, task, cast(Any, self), cast(Any, self))
        self.trimmer = ChangelogTrimmer(cast(Any, log), ROUTE, self.changelog)

    def check(self) -> None:
        if not self.is_valid:
            raise NotLeader("the lease has expired")

    async def add(self, record: ChangelogRecord, data: bytes, state: ChangelogState) -> None:
        self.copied.append(record)


class LeaderModel(Model):
    """Successive leaders of one task."""

    async def start(self) -> Steps:
        self.log = MemoryLog()
        self.parts: dict[str, bytes] = {}
        self.outputs: list[OutputBatch] = []
        self.token = 0
        #: the position of the last valid snapshot in the log
        self.snapshot_seq = 0
        await self.claim()
        return {self.commit: 15, self.trim: 3, self.request_snapshot: 1, self.crash_and_take_over: 2}

    def draw_faults(self) -> int:
        count = self.chance.choice([0] * 6 + [1, ATTEMPTS_MAX - 1])
        self.log.faults = self.chance.choices(["lost", "unknown", "unrecognized"], k=count)
        return count

    async def claim(self) -> None:
        self.token += 1
        self.leader = Leader(self.log, self.token)
        if self.maybe():
            await self.leader.reader.follow()
        self.writes = 1 + self.draw_faults()
        await self.leader.changelog.claim()
        assert (self.leader.changelog.mark, self.leader.copied) == (self.log.mark, [])
        self.needs_snapshot = len(b"".join(self.parts.values())) <= LARGE_STATE_BYTES
        self.number = self.token * LEASE_COMMITS
        self.mark = self.unmarked = self.own_snapshot_seq = 0
        self.trimming = asyncio.create_task(self.leader.trimmer.run())

    async def crash_and_take_over(self) -> None:
        deposed = self.leader
        self.trimming.cancel()
        if self.maybe(0.3):
            self.log.faults = ["lost"] * ATTEMPTS_MAX
            with pytest.raises(StoreDamaged):
                await (
                    deposed.changelog.commit({}, [])
                    if self.maybe()
                    else Leader(self.log, 10**6).changelog.claim()
                )
        await self.claim()
        deposed.is_valid = self.maybe()
        with pytest.raises(Fenced if deposed.is_valid else NotLeader):
            await deposed.changelog.commit({"a": b"deposed"}, [])
        self.log.last_number = self.writes
        late = Leader(self.log, self.token - 1)
        if self.maybe():
            await late.reader.follow()
        with pytest.raises(Fenced):
            await late.changelog.claim()
        assert not late.changelog.written_bytes

    async def request_snapshot(self) -> None:
        self.leader.changelog.request_snapshot()
        self.needs_snapshot = True

    async def commit(self) -> None:
        changelog = self.leader.changelog
        parts, result = next_state(self.chance, self.parts)
        whole, appended = changelog.state.sizes(parts)
        assert changelog.takes_increments(parts) == (not appended or whole + 2 * appended <= STATE_BYTES)
        if whole + appended > STATE_BYTES:
            with pytest.raises(TooLarge):
                await changelog.commit(parts, [])
            return
        if self.maybe(0.1):
            self.log.store(self.chance.choice([None, b"not a record"]))
            assert not Leader(self.log, 0).reader.apply(self.log.batches[-1])
        retries = self.draw_faults()
        if not retries:
            self.leader.source.delays = self.chance.choice([[], [], [True] * 2, [False] * int(READ_S + 2)])
        is_snapshot = changelog.wants_snapshot or bool(retries)
        self.outputs = outputs_of(self.chance.randrange(3))
        await asyncio.wait_for(changelog.commit(parts, self.outputs), 60)
        self.parts = result
        self.number += 1 + retries
        self.writes += 1 + retries
        self.needs_snapshot = False
        record = CHANGELOG_RECORD.decode(self.log.batches[-1].payload or b"")
        assert (record.kind == "snapshot", record.number, changelog.last_sent) == (
            is_snapshot,
            *[self.number] * 2,
        )
        assert self.leader.copied[-1] == record
        if is_snapshot:
            self.snapshot_seq = self.own_snapshot_seq = len(self.log.batches)
        self.unmarked = 0 if is_snapshot else (self.unmarked + 1) % CHANGES
        self.mark = self.mark if self.unmarked else self.number

    async def trim(self) -> None:
        log = self.log
        log.can_trim = self.maybe(0.8)
        expected = (
            (self.own_snapshot_seq, self.mark) if log.can_trim and self.mark else (log.first_seq, log.mark)
        )
        self.leader.trimmer.committed()
        await asyncio.wait([self.trimming], timeout=0.1)
        assert not self.trimming.done()
        assert (log.first_seq, log.mark) == expected

    async def compare(self) -> None:
        changelog = self.leader.changelog
        reader = self.leader.reader
        changelog.check_invariants()
        reader.check_invariants()
        assert (changelog.state.joined(), changelog.state.outputs) == (self.parts, self.outputs)
        assert (changelog.next_mark, changelog.snapshot_seq) == (self.mark, self.own_snapshot_seq)
        assert self.log.last_number == self.writes
        changes = self.log.batches[self.snapshot_seq : self.leader.source.position]
        assert reader.changes_bytes == sum(len(batch.payload or b"") + FRAME_BYTES for batch in changes)
        assert changelog.wants_snapshot == (self.needs_snapshot or len(changes) >= CHANGES)


@pytest.mark.slow
def test_each_leader_continues_from_the_last_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHANGES_MAX", CHANGES)
    monkeypatch.setattr(module, "LARGE_STATE_BYTES", LARGE_STATE_BYTES)
    check_model(LeaderModel, histories=8, steps=80)


async def claimed(log: MemoryLog, token: int, state_bytes: int) -> TaskChangelog:
    changelog = Leader(log, token, state_bytes).changelog
    await changelog.claim()
    return changelog


@pytest.mark.parametrize(
    ("before", "state", "outputs", "because"),
    [
        (0, 100, 150, None),
        (0, 100, 151, "step"),
        (0, 10, 120, None),
        (0, 10, 121, "step"),
        (20, 10, 150, None),
        (49, 101, 0, "step"),
        (50, 101, 0, "state"),
        (50, 90, 161, "state"),
        (50, 89, 162, "step"),
    ],
)
async def test_outputs_may_exceed_the_limit_in_proportion_to_the_state(
    before: int, state: int, outputs: int, because: str | None
) -> None:
    changelog = await claimed(MemoryLog(), 1, 100)
    await changelog.commit({"": bytes(before)}, [])
    committing = changelog.commit({"": bytes(state)}, outputs_of(outputs))
    if because is None:
        await committing
    else:
        with pytest.raises(TooLarge, check=lambda error: error.because == because):
            await committing
    assert changelog.state.size_bytes == (before if because else state)


async def test_a_large_state_is_marked_between_its_rare_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHANGES_MAX", CHANGES)
    monkeypatch.setattr(module, "LARGE_STATE_BYTES", LARGE_STATE_BYTES)
    monkeypatch.setattr(CommitLimit, "events", lambda limit, free_bytes: free_bytes)
    log = MemoryLog()
    parts = {"": bytes(8 * FRAME_BYTES)}
    first = await claimed(log, 1, 10 * FRAME_BYTES)
    await first.commit(parts, [])
    assert first.written_bytes == sum(len(batch.payload or b"") for batch in log.batches)
    second = await claimed(log, 2, 10 * FRAME_BYTES)
    assert first.events_max == second.events_max == 2 * FRAME_BYTES
    assert second.takes_increments({"": bytes(11 * FRAME_BYTES)})
    marks = []
    for _ in range(12):
        await second.commit(parts, [])
        marks.append(second.next_mark % LEASE_COMMITS)
    assert marks == [0, 0, 3, 3, 3, 6, 6, 8, 8, 8, 11, 11]


async def test_one_large_change_makes_a_snapshot_due() -> None:
    changelog = await claimed(MemoryLog(), 1, 2 * module.CHANGES_BYTES)
    await changelog.commit({}, [])
    await changelog.commit({}, outputs_of(module.CHANGES_BYTES))
    assert changelog.wants_snapshot


def test_the_writers_of_a_changelog_are_unknown_if_the_list_may_be_incomplete() -> None:
    leader = Leader(MemoryLog(), 1)
    writer = SimpleNamespace(identity=Party(Mesh(), "edge").identity.raw)
    for count, names in ((WRITERS_TOLD_MAX - 1, {"edge"}), (WRITERS_TOLD_MAX, None)):
        leader.source.entries.following.writers = [writer] * count
        assert leader.changelog.writers == names


def test_a_slow_commit_is_reported_to_the_uplink() -> None:
    async def test() -> None:
        log = MemoryLog()
        changelog = await claimed(log, 1, 10**6)
        for log.write_s in (0.1, 0.1, 0.1, 1):
            assert not log.slow_commits
            await changelog.commit({}, outputs_of(BYTES_MIN - FRAME_BYTES))
        assert log.slow_commits == 1

    with closing(Simulation(0)) as simulation:
        simulation.run(test)
