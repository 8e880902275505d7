"""Compression changes nothing of what `StoredParts` returns."""

import tracemalloc

from meshfold_mesh.consumers.checkpoints.stored_parts import StoredParts


def layer(number: int) -> bytes:
    return b"layer %d " % number * 20_000


def test_compressed_increments_take_little_memory_and_are_read_as_they_were_written() -> None:
    parts = StoredParts()
    tracemalloc.start()
    try:
        for number in range(10):
            parts.append("window", layer(number))
        parts.remove_first("window", 2)
        parts.compress()
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    expected = [layer(number) for number in range(2, 10)]
    assert used_bytes < len(layer(0))
    assert parts.pieces == parts.copy().pieces == {"window": expected}
    assert parts.stored_bytes == parts.length_of("window") == sum(map(len, expected))
    assert parts.has("window", b"".join(expected))
