"""After a crash at any time, a task finds its last checkpoint on disk, with its offset and its outputs."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from mesh.tests.support.models import Content, KeyedTotals, Model, Steps, check_model
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import StoreDamaged
from meshfold_core.operators.layers import Rewrite
from meshfold_core.operators.state_changes import Increment
from meshfold_mesh.base.producer_keys import SourceKey
from meshfold_mesh.consumers.checkpoints import disk, records, round_schedule, saved_offset
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.disk import DiskCheckpoints, FailoverMarker
from meshfold_mesh.consumers.checkpoints.records import OutputBatch, unframed
from meshfold_mesh.consumers.checkpoints.saved_offset import SavedOffset
from meshfold_mesh.durable import ProducerId, ReaderOffset
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_security import NodeKeys
from meshfold_testing.machine.scheduler import current

pytestmark = pytest.mark.slow

TASK = TaskName("sums", "0")
KEY = f"checkpoint of {TASK.text}"
SMALL_BYTES = 60


class RecordedOutputs:
    """Stands for the writers of the routes `durable`, `latest` and `live`, which need a broker."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    async def open(self) -> None:
        self.calls.append("open")

    async def stage(self, outputs: list[OutputBatch], producer_id: ProducerId) -> list[Row]:
        return [
            Row("outbox", output.first_seq, 0, 1, b"x") for output in outputs if output.address == "durable"
        ]

    def is_forwarded(self, output: OutputBatch) -> bool:
        return output.address != "durable"

    def is_live(self, output: OutputBatch) -> bool:
        return output.address == "live"

    def written(self) -> None:
        self.calls.append("written")

    async def forward(self, outputs: list[OutputBatch], producer_id: ProducerId) -> None:
        self.calls.append("forward")

    async def wait_until_sent(self) -> None:
        self.calls.append("wait")


class DiskModel(Model):
    async def start(self) -> Steps:
        self.keys = NodeKeys.generate()
        self.content = Content()
        self.latest: list[OutputBatch] = []
        self.outbox: list[int] = []
        self.marker = FailoverMarker()
        self.number = 0
        await self.open()
        return {
            self.commit: 12,
            self.replace: 1,
            self.set_marker: 1,
            self.crash_and_reopen: 2,
            self.damage: 1,
        }

    def create(self, keys: NodeKeys) -> DiskCheckpoints:
        node: Any = SimpleNamespace(keys=keys, identity=SimpleNamespace(tag=b"node tag"))
        return DiskCheckpoints(node, self.committer, TASK, cast(Any, self.outputs))

    async def open(self) -> None:
        self.store = LocalStore(self.folder / "db")
        self.committer = Committer(Scope("node"), self.store)
        self.outputs = RecordedOutputs()
        self.checkpoints = self.create(self.keys)
        await self.checkpoints.open()
        self.task = KeyedTotals(self.checkpoints.state.parts.pieces)
        self.has_committed = False
        assert self.outputs.calls == ["open"]
        assert self.checkpoints.producer_id == ProducerId.of_task(TASK)

    async def crash_and_reopen(self) -> None:
        await self.committer.scope.close()
        # This commit does not reach the disk.
        lost = [OutputBatch("durable", self.number + 1, 1, b"", b"", b"")]
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(
                self.checkpoints.commit({}, lost, self.checkpoints.producer_id, 1, Rewrite()), 1
            )
        await self.store.close()
        await self.open()

    async def commit(self) -> None:
        checkpoints = self.checkpoints
        rewrite = checkpoints.next_rewrite()
        parts, content = self.task.capture(self.chance, self.content, rewrite)
        number = self.number + 1
        routes = self.chance.sample(["durable", "latest", "live"], 2)
        payload = bytes(self.chance.choice([0, 0, 200]))
        outputs = [OutputBatch(route, number, 1, b"", payload, b"") for route in routes]
        self.outputs.calls.clear()
        committing = checkpoints.commit(parts, outputs, checkpoints.producer_id, 1, rewrite)
        if rewrite.ends or not self.number or self.maybe(0.8):
            await committing
        else:
            # The run is cancelled while the disk is full. The next one must start from its commit.
            assert current.process is not None
            current.process.machine.disk_full_faults.append(self)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(committing, 0.1)
            assert (KeyedTotals.content_of(checkpoints.state.parts), self.outputs.calls) == (self.content, [])
            current.process.machine.disk_full_faults.clear()
            await checkpoints.open()
            self.outputs.calls.remove("open")
        await checkpoints.send(outputs, checkpoints.producer_id)
        await checkpoints.wait_until_stored()
        assert self.outputs.calls == ["written", "forward", "wait"]
        self.content = content
        self.number = number
        self.latest = [output for output in outputs if output.address == "latest"]
        self.outbox += [number] * ("durable" in routes)
        self.has_committed = True

    async def replace(self) -> None:
        parts, self.content = KeyedTotals({}).capture(self.chance, Content(), Rewrite())
        self.number += 1
        self.marker = FailoverMarker(token=self.number)
        self.latest = []
        await self.checkpoints.replace(cast(Any, parts), self.marker)
        self.task = KeyedTotals(self.checkpoints.state.parts.pieces)

    async def set_marker(self) -> None:
        self.marker = FailoverMarker(has_failover=True, token=self.number)
        await self.checkpoints.set_marker(self.marker).wait()

    async def damage(self) -> None:
        """The checkpoint of another node, or one that lacks a change, is rejected."""
        rows = await self.store.rows(KEY, 0, 2**30)
        if len(rows) > 2:
            with pytest.raises(StoreDamaged):
                await self.create(NodeKeys.generate()).open()
            await self.store.replace([rows[1]._replace(frames=rows[2].frames)])
            with pytest.raises(StoreDamaged):
                await self.create(self.keys).open()
            await self.store.replace(rows)

    async def compare(self) -> None:
        checkpoints = self.checkpoints
        checkpoints.check_invariants()
        state = checkpoints.state
        assert (state.number, state.outputs) == (self.number, self.latest)
        assert KeyedTotals.content_of(state.parts) == self.content
        assert (checkpoints.marker, checkpoints.needs_new_incarnation) == (
            self.marker,
            not self.has_committed,
        )
        assert [row.number for row in await self.store.rows("outbox", 0, 2**30)] == self.outbox
        rows = await self.store.rows(KEY, 0, 2**30)
        assert not rows or rows[0].number == state.first_position
        assert sum(len(row.frames) for row in rows) < 25_000


def test_checkpoints_on_disk_agree_with_a_dictionary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "PAUSE_BYTES", 500)
    monkeypatch.setattr(round_schedule, "BURST_BYTES", 300)
    monkeypatch.setattr(records, "RECORD_BYTES", 700)
    monkeypatch.setattr(disk, "LOAD_BYTES", 100)
    check_model(DiskModel, histories=5, steps=80)


class SavedOffsetModel(Model):
    async def start(self) -> Steps:
        self.state = ChangelogState()
        self.committed: ReaderOffset | None = None
        await self.crash_and_reopen()
        return {self.read: 4, self.evict: 1, self.commit: 4, self.crash_and_reopen: 1}

    async def crash_and_reopen(self) -> None:
        self.saved = SavedOffset(self.state.parts)
        self.saved.committed()
        self.offset = (self.committed or ReaderOffset()).copy()
        if self.maybe(0.8):
            self.offset.track_changes()

    async def read(self) -> None:
        self.offset.missed += 1
        self.offset.touch(SourceKey(b"source %d" % self.chance.randrange(8))).entry_seq = self.offset.missed

    async def evict(self) -> None:
        self.offset.sources.pop(next(iter(self.offset.sources), SourceKey(b"")), None)

    async def commit(self) -> None:
        offset = None if self.maybe(0.05) else self.offset.copy()
        whole = self.maybe(0.1)
        current = self.offset.without(self.offset.stream_offset, []) if self.maybe(0.5) else self.offset
        parts = self.saved.capture(offset and current, whole=whole)
        sizes = [len(data) for data in unframed(self.state.parts.get("offset", b""))]
        if whole or not offset or not self.committed or sizes[0] < max(SMALL_BYTES, sum(sizes[1:])):
            assert parts == SavedOffset.parts_of(offset)
        else:
            assert isinstance(part := parts["offset"], Increment)
            assert bool(part.data) == (offset != self.committed)
            for source, seen in offset.sources.items():
                assert (bytes(source) in part.data) == (seen != self.committed.sources.get(source))
        if self.maybe(0.9):
            self.state.apply(
                next(self.state.change(0, self.state.number + 1, parts, [], Rewrite()).records())
            )
            self.saved.committed()
            self.committed = offset

    async def compare(self) -> None:
        self.saved.check_invariants()
        # The bytes also have the order of the sources, which decides their eviction.
        assert SavedOffset.parts_of(self.saved.offset) == SavedOffset.parts_of(self.committed)


def test_an_offset_that_is_saved_in_increments_is_restored_exactly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_offset, "SMALL_BYTES", SMALL_BYTES)
    check_model(SavedOffsetModel, histories=5, steps=400)
