"""A reader that opens frames ahead returns the same as one that checks each frame alone."""

import asyncio
from collections import Counter
from typing import Any
from unittest.mock import patch

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.recount import stored_messages
from mesh.tests.support.store_faults import disk_of
from meshfold.testing import SimulatedMesh, simulate
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.reading.frame_opener import StoredFrameOpener
from meshfold_mesh.durable.reading.read_ahead import ReadAhead
from meshfold_native import batch_events

READINGS = mf.route("{meter}/power/readings", bytes, retention="7d")
METERS = ("m-0", "m-1", "m-2")

pytestmark = pytest.mark.slow


async def write_backlog(mesh: SimulatedMesh) -> None:
    random = mesh.random
    await mesh.start(*METERS)

    async def publish(name: str, count: int) -> None:
        node = mesh.node(name)
        assert node is not None
        for _ in range(count):
            value = random.choices([b"small", bytes(3000), random.randbytes(20_000)], [20, 2, 1])[0]
            await node.publish(READINGS.of(name), value, key=f"key {random.randrange(3)}")
            await asyncio.sleep(random.choice([0, 0.01]))

    for _ in range(25):
        name = random.choice(METERS)
        action = random.choices(
            ["fleet", "burst", "offline", "restart", "rotate", "rest"], [9, 4, 1, 1, 1, 1]
        )[0]
        if action == "fleet":
            await asyncio.gather(*(publish(own, 3) for own in METERS))
        elif action == "burst":
            await publish(name, 10)
        elif action == "offline":
            with mesh.disconnect(name):
                await publish(name, 10)
        elif action == "restart":
            await mesh.restart(name)
        elif action == "rotate":
            await mesh.command("key rotate 'read.logical.>'")
        else:
            await mesh.advance(12)
    await mesh.advance(5)
    for name in METERS:
        await mesh.stop(name)
    await mesh.advance(35)


def damage(mesh: SimulatedMesh) -> None:
    """Let the broker change some entries: a byte, the last signature, or all of it into a copy of another."""
    random = mesh.random
    stream = max(disk_of(mesh).streams.values(), key=lambda stream: stream.last_seq)
    for name in METERS:
        messages = stored_messages(mesh)[READINGS.of(name).address]
        for message in random.sample(messages, min(len(messages), random.choice([0, 0, 1, 3]))):
            data = bytearray(message.data)
            data[random.choice([random.randrange(len(data)), -1])] ^= 1
            changed = random.choice([bytes(data), bytes(data), random.choice(messages).data])
            stream.records[message.seq] = message._replace(data=changed)


def contents(batch: Batch) -> list[object]:
    """Return what a task gets from a batch, whichever frames it was joined from."""
    before = (
        [(batch.findings.missed, batch.reader_reports())]
        if batch.findings.missed or batch.findings.has_reports
        else []
    )
    if batch.is_progress:
        return [*before, (batch.seq, batch.producer, batch.meta)]
    events = batch_events(batch.route, batch.meta, batch.payload, batch.producer, batch.incarnation, [], None)
    return [
        *before,
        *((event.id, event.time, event.payload, batch.findings.late) for event in events[batch.seen :]),
    ]


async def read_all(office: mf.Node, *, join: bool, progress: bool) -> tuple[list[object], Any, Counter[str]]:
    """Return the contents, the offset, and the reasons of the rejections."""
    offset = ReaderOffset(began_ns=1)
    read: list[object] = []
    rejections = Counter[str]()
    log = parts_of(office).store.routes.log
    async with log.follow([READINGS], offset, own=False, progress=progress) as reader:
        with patch.object(reader._broker._frames, "_reject", lambda reason, _: rejections.update([reason])):
            while not reader.caught_up:
                if (
                    batch := next(reader.arrived(join=join), None) or await reader.poll(join=join)
                ) is not None:
                    read += contents(batch)
    return read, offset, rejections


def opens_alone() -> Any:
    return patch.object(StoredFrameOpener, "open", autospec=True, side_effect=StoredFrameOpener.open)


async def reads_the_same(mesh: SimulatedMesh) -> int:
    """Return the frames that were opened ahead."""
    office = await mesh.start("office")
    await write_backlog(mesh)
    damage(mesh)
    progress = mesh.random.random() < 0.7
    in_office = office._lifecycle.reply
    with patch.object(ReadAhead, "record"), opens_alone() as all_frames:
        alone = await in_office(read_all(office, join=False, progress=progress))
    with opens_alone() as other_frames:
        assert await in_office(read_all(office, join=False, progress=progress)) == alone
    read, offset, rejections = await in_office(read_all(office, join=True, progress=progress))
    assert (read, rejections) == (alone[0], alone[2])
    assert (offset.producers, offset.passed, offset.missed) == (
        alone[1].producers,
        alone[1].passed,
        alone[1].missed,
    )
    key = mesh.random.choice([None, "key 0", "key 1"])
    with patch.object(ReadAhead, "record"):
        expected = await office.history(READINGS, key=key)
    history = await office.history(READINGS, key=key)
    assert [(event.id, event.payload) for event in history.in_storage_order] == [
        (event.id, event.payload) for event in expected.in_storage_order
    ]
    assert history.gaps == expected.gaps
    return all_frames.call_count - other_frames.call_count


@pytest.mark.soak_variants
@pytest.mark.parametrize("seeds", [range(3), range(3, 200)], ids=str)
def test_a_bad_entry_fails_alone_and_nothing_else_differs(seeds: range) -> None:
    assert all(simulate(reads_the_same, seed=seed) > 20 for seed in seeds)
