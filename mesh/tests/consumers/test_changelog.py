"""A changelog agrees with a dictionary, through lost writes, takeovers, trimming and data loss."""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import closing
from random import Random
from types import SimpleNamespace
from typing import Any, ClassVar, cast

import msgspec
import pytest

from mesh.tests.support.models import Content, KeyedTotals, Model, Steps, check_model
from meshfold_core.errors import Fenced, NotLeader, StoreDamaged, StoreUnavailable, TooLarge
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints import records, round_schedule
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.records import (
    CHANGELOG_RECORD,
    FRAME_BYTES,
    Commit,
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
from meshfold_mesh.protocol.commit_numbers import LEASE_COMMITS
from meshfold_mesh.protocol.store import WRITERS_TOLD_MAX
from meshfold_testing.simulation import Simulation
from security.tests.parties import Mesh, Party

TASK = TaskName("sums", "0")
ROUTE = TASK.changelog
STATE_BYTES = 100_000
PAUSE_RECORDS = 3


def outputs_of(size_bytes: int) -> list[OutputBatch]:
    return [OutputBatch("route", 1, 1, b"", bytes(size_bytes), b"")]


@pytest.fixture
def small_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """A round of `KeyedTotals` takes about ten commits, and many commits have several records."""
    monkeypatch.setattr(module, "PAUSE_RECORDS", PAUSE_RECORDS)
    monkeypatch.setattr(module, "LARGE_STATE_BYTES", 1000)
    monkeypatch.setattr(module, "FRAME_BYTES", 0)
    monkeypatch.setattr(round_schedule, "BURST_BYTES", 300)
    monkeypatch.setattr(records, "RECORD_BYTES", 700)


class Crash(Exception):
    """The leader has stopped before a write."""


class MemoryLog:
    """What a changelog uses of a `DurableLog`."""

    def __init__(self) -> None:
        self.declarations = self
        self.batches: list[Batch] = []
        #: what happens to the next writes: `lost`, `unrecognized`, or `unknown` (stored, but with an error)
        self.faults: list[str] = []
        #: how many more writes succeed before the leader crashes
        self.writes_left = math.inf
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
        self.writes_left -= 1
        if self.writes_left < 0:
            raise Crash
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
        self.first_seq = max(self.first_seq, seq)
        self.mark = max(self.mark, mark)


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
        self.position = max(self.position + 1, self.log.first_seq)
        return self.log.batches[self.position - 1]

    async def backlog(self) -> AsyncIterator[Batch]:
        while not self.caught_up and (batch := await self.poll()):
            yield batch

    __aiter__ = backlog


class Leader:
    """One run of a task. It is also the lease and the local copy of its changelog."""

    def __init__(
        self,
        log: MemoryLog,
        token: int,
        state_bytes: int = STATE_BYTES,
        standby: ChangelogReader | None = None,
    ) -> None:
        self.token = SimpleNamespace(number=token, election=TASK.election)
        self.is_valid = True
        #: what a local copy has
        self.copied = ChangelogState()
        self.reader = standby or ChangelogReader(cast(Any, MemoryReader(log)), "generation")
        self.source = cast(MemoryReader, self.reader.log_reader)
        task: Any = SimpleNamespace(name=TASK, state_bytes=state_bytes)
        self.changelog = TaskChangelog(cast(Any, log), self.reader, task, cast(Any, self), cast(Any, self))
        self.trimmer = ChangelogTrimmer(cast(Any, log), ROUTE, self.changelog)

    def check(self) -> None:
        if not self.is_valid:
            raise NotLeader("the lease has expired")

    async def add(self, commit: Commit, size_bytes: int, state: ChangelogState) -> None:
        if commit.after != self.copied.number:
            commit = state.copy(commit.token, commit.number, state.unchanged(), commit.outputs)
        for record in commit.records():
            assert self.copied.apply(record)


class LeaderModel(Model):
    """Successive leaders of one task, and a standby that reads at its own pace."""

    #: What the histories have reached, so that the test cannot pass without it.
    reached: ClassVar = Counter[str]()

    async def start(self) -> Steps:
        self.log = MemoryLog()
        self.content = Content()
        self.outputs: list[OutputBatch] = []
        self.token = 0
        self.standby = Leader(self.log, 0).reader
        await self.claim()
        return {
            self.commit: 20,
            self.trim: 5,
            self.request_round: 1,
            self.follow: 1,
            self.crash_within_a_commit: 2,
            self.take_over: 1,
            self.lose_a_record: 1,
        }

    def draw_faults(self) -> None:
        count = self.chance.choice([0] * 20 + [1, ATTEMPTS_MAX - 1])
        self.log.faults = self.chance.choices(["lost", "unknown", "unrecognized"], k=count)

    async def claim(self) -> None:
        self.token += 1
        self.log.writes_left = math.inf
        is_standby = self.maybe()
        self.leader = Leader(self.log, self.token, standby=self.standby if is_standby else None)
        if is_standby:
            self.reached["a standby behind the trim"] += self.leader.source.position + 1 < self.log.first_seq
            self.standby = Leader(self.log, 0).reader
        self.draw_faults()
        await self.leader.changelog.claim()
        state = self.leader.changelog.state
        self.reached["a takeover within a round"] += state.is_in_round
        self.task = KeyedTotals(state.parts.pieces)

    async def follow(self) -> None:
        await self.standby.follow()

    async def request_round(self) -> None:
        self.leader.changelog.rounds.request()

    async def commit(self) -> None:
        changelog = self.leader.changelog
        if self.maybe(0.1):
            self.log.store(self.chance.choice([None, b"not a record"]))
            assert not Leader(self.log, 0).reader.apply(self.log.batches[-1])
        self.draw_faults()
        if not self.log.faults:
            self.leader.source.delays = self.chance.choice([[], [], [True] * 2, [False] * int(READ_S + 2)])
        rewrite = changelog.rounds.next_rewrite(changelog.state)
        parts, content = self.task.capture(self.chance, self.content, rewrite)
        outputs = outputs_of(self.chance.choice([0, 10, 500])) * self.chance.randrange(3)
        await asyncio.wait_for(changelog.commit(parts, outputs, rewrite), 600)
        self.content, self.outputs = content, outputs
        self.reached["a round of several commits"] += rewrite.ends and not rewrite.begins
        assert changelog.last_sent == changelog.state.number > self.token * LEASE_COMMITS
        assert changelog.next_mark == changelog.state.number or not rewrite.ends
        assert KeyedTotals.content_of(self.leader.copied.parts) == content

    async def crash_within_a_commit(self) -> None:
        """The leader stops before any of the records. What it has written must not count."""
        changelog = self.leader.changelog
        rewrite = changelog.rounds.next_rewrite(changelog.state)
        parts, content = self.task.capture(self.chance, self.content, rewrite)
        outputs = outputs_of(500) * self.chance.randrange(4)
        self.log.writes_left = writes = self.chance.randrange(4)
        self.log.faults = []
        try:
            await changelog.commit(parts, outputs, rewrite)
        except Crash:
            self.reached["a crash between two fragments"] += writes > 0
        else:
            self.content, self.outputs = content, outputs
        await self.claim()

    async def take_over(self) -> None:
        deposed = self.leader
        if self.maybe(0.3):
            self.log.faults = ["lost"] * ATTEMPTS_MAX
            with pytest.raises(StoreDamaged):
                await (
                    deposed.changelog.commit({}, [], Rewrite())
                    if self.maybe()
                    else Leader(self.log, 10**6).changelog.claim()
                )
        await self.claim()
        deposed.is_valid = self.maybe()
        with pytest.raises(Fenced if deposed.is_valid else NotLeader):
            await deposed.changelog.commit({"a": b"deposed"}, [], Rewrite("begins"))
        # Its trimming removes nothing that its successor needs.
        await self.trim(deposed)
        late = Leader(self.log, self.token - 1)
        with pytest.raises(Fenced):
            await late.changelog.claim()
        assert not late.changelog.written_bytes

    async def lose_a_record(self) -> None:
        """The broker loses any one record, and the next leader has the local copy."""
        copied = self.leader.copied
        if not copied.number:
            return
        place = self.chance.randrange(max(0, self.log.first_seq - 1), len(self.log.batches))
        self.log.batches[place] = msgspec.structs.replace(self.log.batches[place], payload=None)
        await self.claim()
        changelog = self.leader.changelog
        if changelog.state.number < copied.number:
            self.reached["a gap"] += 1
            changelog.state.fill_gap(copied)
            self.task = KeyedTotals(changelog.state.parts.pieces)
        changelog.request_copy()
        await self.commit()

    async def trim(self, leader: Leader | None = None) -> None:
        log = self.log
        log.can_trim = self.maybe(0.8)
        await (leader or self.leader).trimmer.trim()

    async def compare(self) -> None:
        changelog = self.leader.changelog
        changelog.check_invariants()
        self.leader.reader.check_invariants()
        self.standby.check_invariants()
        fresh = Leader(self.log, 0).reader
        await fresh.follow()
        for state in (changelog.state, fresh.state):
            assert (KeyedTotals.content_of(state.parts), state.outputs) == (self.content, self.outputs)
            assert state.unreachable <= state.number


@pytest.mark.slow
@pytest.mark.usefixtures("small_rounds")
def test_each_leader_continues_from_the_last_commit_wherever_a_round_was_interrupted() -> None:
    LeaderModel.reached.clear()
    check_model(LeaderModel, histories=10, steps=150)
    assert len(+LeaderModel.reached) == 5, LeaderModel.reached


@pytest.mark.usefixtures("small_rounds")
async def test_the_changelog_stays_bounded_if_each_leader_crashes_after_two_commits() -> None:
    chance = Random(1)
    log = MemoryLog()
    content = Content()
    for token in range(1, 120):
        leader = Leader(log, token)
        changelog = leader.changelog
        await changelog.claim()
        task = KeyedTotals(changelog.state.parts.pieces)
        for _ in range(2):
            rewrite = changelog.rounds.next_rewrite(changelog.state)
            parts, content = task.capture(chance, content, rewrite)
            await changelog.commit(parts, [], rewrite)
            await leader.trimmer.trim()
        kept_bytes = sum(len(batch.payload or b"") for batch in log.batches[log.first_seq :])
        assert token < 40 or kept_bytes < 9 * changelog.state.size_bytes
    assert KeyedTotals.content_of(changelog.state.parts) == content


def test_the_snapshots_and_changes_of_level_3_are_read() -> None:
    state = ChangelogState()
    for fields in (
        ["snapshot", 1, 1, {"a": b"1", "b": b"2"}],
        ["claim", 2],
        ["snapshot", 2, 5, {"a": b"3", "c": b"4"}],
        ["change", 2, 6, {"c": None}, [], 5, {"a": b"5"}],
    ):
        assert state.apply(CHANGELOG_RECORD.decode(msgspec.msgpack.encode(fields)))
    assert (state.number, dict(state.parts), state.size_bytes) == (6, {"a": b"35"}, 2)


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
    await changelog.commit({"": bytes(before)}, [], Rewrite())
    committing = changelog.commit({"": bytes(state)}, outputs_of(outputs), Rewrite())
    if because is None:
        await committing
    else:
        with pytest.raises(TooLarge, check=lambda error: error.because == because):
            await committing
    assert changelog.state.size_bytes == (before if because else state)


async def test_a_large_state_is_marked_between_its_rare_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_RECORDS", PAUSE_RECORDS)
    monkeypatch.setattr(CommitLimit, "events", lambda limit, free_bytes: free_bytes)
    log = MemoryLog()
    parts = {"": bytes(8 * FRAME_BYTES)}
    first = await claimed(log, 1, 10 * FRAME_BYTES)
    await first.commit(parts, [], Rewrite())
    assert first.written_bytes == sum(len(batch.payload or b"") for batch in log.batches)
    second = await claimed(log, 2, 10 * FRAME_BYTES)
    assert first.events_max == second.events_max == 2 * FRAME_BYTES
    marks = []
    for _ in range(12):
        await second.commit(parts, [], second.rounds.next_rewrite(second.state))
        marks.append(second.next_mark % LEASE_COMMITS)
    assert marks == [1, 1, 1, 4, 4, 4, 7, 7, 7, 10, 11, 11]


async def test_one_large_change_makes_a_round_due() -> None:
    changelog = await claimed(MemoryLog(), 1, 2 * module.PAUSE_BYTES)
    await changelog.commit({}, [], changelog.rounds.next_rewrite(changelog.state))
    assert not changelog.rounds.next_rewrite(changelog.state).begins
    await changelog.commit({}, outputs_of(module.PAUSE_BYTES), Rewrite())
    assert changelog.rounds.next_rewrite(changelog.state).begins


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
            await changelog.commit({}, outputs_of(BYTES_MIN - FRAME_BYTES), Rewrite())
        assert log.slow_commits == 1

    with closing(Simulation(0)) as simulation:
        simulation.run(test)
