"""`publish_value` and the payload store, which is bounded in bytes and survives a restart."""

import random
from pathlib import Path

import pytest

import meshfold as mf
from meshfold.core import LazyPayloadSource, PayloadPolicy
from meshfold.core.errors import PayloadGone, StoreUnavailable, TooLarge
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX, ChunkIndex, index_bytes
from meshfold_core.payloads.sources import chunks_of
from meshfold_core.payloads.store import PayloadStore

FRAMES = mf.route("camera/front/frames", bytes, lazy_bytes=2**24)
STORE_BYTES = 100_000


def camera(folder: Path, policy: PayloadPolicy | None = None) -> mf.Graph:
    graph = mf.Graph(name="camera")
    graph.payloads.configure(FRAMES, policy or PayloadPolicy(store=folder, store_bytes=STORE_BYTES))
    return graph


@pytest.mark.covers("M90")
def test_the_store_has_the_newest_payloads_that_fit_also_after_restarts(tmp_path: Path) -> None:
    chance = random.Random(1)
    graph = camera(tmp_path)
    published: list[tuple[mf.Event[bytes], bytes]] = []
    for _ in range(30):
        if chance.random() < 0.3:
            graph = camera(tmp_path)
        pixels = chance.randbytes(chance.randrange(5000, 40_000))
        published.append((graph.payloads.publish_value(FRAMES, pixels), pixels))
        assert sum(path.stat().st_size for path in tmp_path.glob("*/*")) <= STORE_BYTES
        room = STORE_BYTES
        for event, data in reversed(published):
            room -= index_bytes(len(data)) + len(data)
            if room >= 0:
                assert graph.payloads.open(event).value == data
            else:
                with pytest.raises(PayloadGone):
                    graph.payloads.open(event)


def test_a_separate_store_has_the_payload_of_a_function_that_nobody_has_opened(tmp_path: Path) -> None:
    policy = PayloadPolicy("separate_store", store=tmp_path)
    event = camera(tmp_path, policy).payloads.publish(FRAMES, LazyPayloadSource(lambda: b"pixels"))
    assert camera(tmp_path, policy).payloads.open(event).value == b"pixels"


def test_a_value_that_cannot_be_stored_is_not_published(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    graph = camera(tmp_path / "file")
    with pytest.raises(StoreUnavailable):
        graph.payloads.publish_value(FRAMES, b"pixels")
    with pytest.raises(TooLarge, match="store_bytes"):
        graph.payloads.publish_value(FRAMES, bytes(STORE_BYTES))
    assert graph.flow.published(FRAMES) == 0


def test_a_chunk_that_was_not_written_is_absent(tmp_path: Path) -> None:
    data = random.Random(1).randbytes(2 * CHUNK_BYTES + 17)
    index = ChunkIndex.of(chunks_of(data)).raw
    store = PayloadStore(FRAMES.text, lambda: tmp_path, 2 * len(data))
    store.add(b"camera", "first", index)
    store.put(b"camera", "first", 2, data[-17:])
    store = PayloadStore(FRAMES.text, lambda: tmp_path, 2 * len(data))
    assert [store.get(b"camera", "first", number) for number in (INDEX, 0, 1, 2, 3)] == [
        index,
        None,
        None,
        data[-17:],
        None,
    ]
    assert store.get(b"other", "first", INDEX) is None
