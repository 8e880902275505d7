"""Lazy payloads that are read by range: files, the cache of chunks, and the store."""

import random
import zipfile
from pathlib import Path

import pytest

from meshfold.core import Graph, Schema, route
from meshfold.core.errors import PayloadDamaged, PayloadGone, TooLarge
from meshfold_core.payloads.chunks import CHUNK_BYTES
from meshfold_core.payloads.lazy import LazyPayloadSource, PayloadPolicy

SCANS = route("rover", "lidar", "scans", schema=Schema.bytes(), lazy_bytes=2**24)
OTHER = route("rover", "lidar", "other", schema=Schema.bytes(), lazy_bytes=2**24)
DATA = random.Random(1).randbytes(3 * CHUNK_BYTES + 17)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "scan").write_bytes(DATA)
    return tmp_path / "scan"


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, len(DATA)])
def test_every_range_equals_that_of_the_file(file: Path, size: int) -> None:
    file.write_bytes(DATA[:size])
    graph = Graph()
    chance = random.Random(size)
    with graph.payloads.reader(graph.payloads.publish_file(SCANS, file)) as reader:
        for _ in range(30):
            start = chance.randrange(size + 2)
            length = chance.randrange(size + 2)
            reader.seek(start)
            assert reader.read(length) == DATA[:size][start : start + length]
    assert graph.payloads.demand()[0].fetched_bytes <= size


def test_a_library_reads_only_the_part_that_it_needs(file: Path) -> None:
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("points", DATA)
        archive.writestr("note", "small")
    graph = Graph()
    with zipfile.ZipFile(graph.payloads.reader(graph.payloads.publish_file(SCANS, file))) as archive:
        assert archive.read("note") == b"small"
    assert graph.payloads.demand()[0].fetches == 1


def test_save_continues_after_an_error_and_replaces_damaged_chunks(file: Path) -> None:
    graph = Graph()
    copy = file.with_name("copy")
    graph.payloads.configure(SCANS, PayloadPolicy(max_bytes=0, opens=1))
    reader = graph.payloads.reader(graph.payloads.publish_file(SCANS, file))
    file.write_bytes(DATA[:-1])
    with pytest.raises(PayloadDamaged, match="chunk 3"):
        reader.save(copy)
    assert not copy.exists()
    file.write_bytes(DATA + b"grown")
    with file.with_name("copy.part").open("r+b") as unfinished:
        unfinished.write(b"torn")
    before = graph.payloads.demand()[0].fetches
    reader.save(copy)
    assert copy.read_bytes() == DATA
    assert graph.payloads.demand()[0].fetches - before == 2


def test_a_stored_file_outlives_the_file_and_the_graph_until_it_is_evicted(file: Path) -> None:
    store = file.with_name("store")
    first = Graph(name="rover")
    second = Graph(name="rover")
    for graph, r in ((first, SCANS), (second, SCANS), (second, OTHER)):
        graph.payloads.configure(r, PayloadPolicy("separate_store", store=store))
    event = first.payloads.publish_file(SCANS, file)
    file.unlink()
    assert second.payloads.open(event).data == DATA
    with pytest.raises(PayloadGone):
        second.payloads.chunks(OTHER, event.payload_reference or "")
    second.payloads.evict(event)
    assert list(store.glob("*/*")) == []
    with pytest.raises(PayloadGone):
        second.payloads.open(event)


def test_a_source_that_exceeds_the_cache_is_read_once(file: Path) -> None:
    graph = Graph()
    graph.payloads.configure(SCANS, PayloadPolicy(max_bytes=10))
    event = graph.payloads.publish(SCANS, LazyPayloadSource(file.read_bytes))
    assert graph.payloads.reader(event).readall() == DATA
    assert graph.payloads.demand()[0].fetches == 1


def test_missing_and_oversized_files_raise_typed_errors(file: Path) -> None:
    graph = Graph()
    graph.payloads.configure(SCANS, PayloadPolicy(open_bytes=10))
    with pytest.raises(PayloadGone):
        graph.payloads.publish_file(SCANS, file.parent)
    event = graph.payloads.publish_file(SCANS, file)
    with pytest.raises(TooLarge):
        graph.payloads.open(event)
    file.unlink()
    with pytest.raises(PayloadGone):
        graph.payloads.reader(event).read(1)
