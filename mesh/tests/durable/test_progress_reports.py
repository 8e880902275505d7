"""Progress reports travel with the events of a durable route, and only a reader that asks for them gets
them.
"""

import asyncio
import time
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from meshfold.core import Route, Schema, route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, EntryHeader, Sections
from meshfold_mesh.durable.writing.announcements import Announcements
from meshfold_mesh.durable.writing.progress_reporter import ProgressReporter

pytestmark = pytest.mark.slow

COUNTS = route("edge", "line", "counts", schema=Schema.int(), retention="7d")


@pytest.fixture(autouse=True)
def only_written_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes add no reports to those of `write`."""
    monkeypatch.setattr(ProgressReporter, "report_if_due", lambda *_: False)
    monkeypatch.setattr(ProgressReporter, "declare", lambda *_: None)
    monkeypatch.setattr(Announcements, "_producers", lambda _: [])


async def write(edge: Node, *items: int | bytes) -> None:
    """Write events with times of their own, and reports with these contents."""
    await Reply(_write(edge, items), parts_of(edge).scope.loop)


async def _write(edge: Node, items: tuple[int | bytes, ...]) -> None:
    shared = edge.bridge.share(COUNTS)
    await shared.reached("local")
    durable = parts_of(edge).store.routes
    share = durable.shared(COUNTS.address)
    assert share is not None
    for item in items:
        if isinstance(item, bytes):
            share.writer.add_row(share.writer.seal(Sections(1, 0, item, b""), EntryHeader(), PROGRESS_SCHEMA))
            await share.writer.wait_until_written()
        else:
            edge.bridge.graph.publish(COUNTS, item, time=time.time_ns() + item * 10**9)
            await shared.reached("local")


async def read(
    node: Node, offset: ReaderOffset, r: Route[Any] = COUNTS, *, own: bool = True, progress: bool = True
) -> list[Batch]:
    """Return what a reader gets in five seconds."""
    batches: list[Batch] = []
    parts = parts_of(node)

    async def follow() -> None:
        async with (
            asyncio.timeout(5),
            parts.store.routes.log.follow([r], offset, own=own, progress=progress) as reader,
        ):
            while True:
                batches.extend(filter(None, [await reader.poll(join=True)]))

    with pytest.raises(TimeoutError):
        await Reply(follow(), parts.scope.loop)
    return batches


def contents(batches: list[Batch]) -> list[int | bytes]:
    """Return the content of each report, and the sequence number of each event."""
    return [
        item
        for batch in batches
        for item in ([batch.meta] if batch.is_progress else range(batch.first_seq, batch.last_seq + 1))
    ]


@pytest.mark.parametrize("reader", ["edge", "office"])
async def test_a_reader_gets_each_report_once_and_in_order(
    simulated_mesh: SimulatedMesh, reader: str
) -> None:
    edge, office = await simulated_mesh.start("edge", "office")
    node = edge if reader == "edge" else office
    large = bytes(800_000)
    await write(edge, b"a", 1, b"b", 2, 3, large)
    await simulated_mesh.advance(1)
    offset = ReaderOffset()
    batches = await read(node, offset)
    assert contents(batches) == [b"a", 1, b"b", 2, 3, large]
    assert {batch.producer for batch in batches} == {edge.bridge.graph.producer}
    assert [seen.ranges for seen in offset.sources.values()] == [[(1, 3)]]
    assert contents(await read(node, ReaderOffset(), progress=False)) == [1, 2, 3]

    await write(edge, b"d")
    reports = [batch for batch in await read(node, ReaderOffset()) if batch.is_progress]
    assert [offset.has_passed(report) for report in reports] == [True, True, True, False]
    assert contents(await read(node, offset)) == [b"d"]
    assert not (await simulated_mesh.status()).problems


async def test_an_offset_has_passed_the_reports_that_it_read_offline(simulated_mesh: SimulatedMesh) -> None:
    edge = await simulated_mesh.start("edge")
    await write(edge, 1)
    offset = ReaderOffset()
    with simulated_mesh.disconnect(edge):
        await write(edge, b"a", 2, b"b")
        assert contents(await read(edge, offset)) == [1, b"a", 2, b"b"]
        await write(edge, b"c")
    await simulated_mesh.advance(20)
    reports = [batch for batch in await read(edge, ReaderOffset(), own=False) if batch.is_progress]
    assert [offset.has_passed(report) for report in reports] == [True, True, False]


async def test_other_readers_see_only_the_events(simulated_mesh: SimulatedMesh) -> None:
    edge, office = await simulated_mesh.start("edge", "office")
    await write(edge, 1, b"a", 2)
    await simulated_mesh.advance(1)
    await write(edge, *[bytes(2000)] * 60)
    await simulated_mesh.advance(5)
    handled: list[int] = []
    office.on(COUNTS, since="last", name="last")(handled.append)
    await simulated_mesh.until(lambda: handled)
    history = await office.history(COUNTS, since="2020-01-01T00:00Z")
    assert (handled, [event.value for event in history], list(history.gaps)) == ([2], [1, 2], [])
    assert [event.value for event in (await office.latest(COUNTS)).values()] == [2]

    simulated_mesh.wipe_broker()
    await simulated_mesh.advance(60)
    assert len(await read(office, ReaderOffset())) == 63
    assert not (await simulated_mesh.status()).problems


@pytest.mark.parametrize("own", [True, False])
async def test_joining_frames_does_not_hide_that_an_event_was_ahead(
    simulated_mesh: SimulatedMesh, own: bool
) -> None:
    edge = await simulated_mesh.start("edge")
    for ahead_s in (0, 0, 0, 0, 0, 70, 0, 0, 0, 0):
        await write(edge, ahead_s)
        await simulated_mesh.advance(5)
    batches = await read(edge, ReaderOffset(), own=own, progress=False)
    assert len(batches) < 10
    assert (6, 1) in [(batch.first_seq, batch.count) for batch in batches]
