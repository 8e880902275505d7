"""Parquet files, as DuckDB reads them."""

import asyncio
import itertools
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import duckdb
import pyarrow.parquet as pq
import pytest

from connectors.tests.support.direct import declared, events_of, opened
from mesh.tests.support.forked_command import run_forked
from mesh.tests.support.versions import replace, withdraw
from meshfold.connectors import Parquet, Sink
from meshfold.connectors.conformance import SinkConformance
from meshfold.core import Graph, route
from meshfold.core.errors import Rejected
from meshfold_connectors.conformance.harness import NUMBERS, RESULTS, Harness, until

pytestmark = pytest.mark.slow


def values_in(folder: Path) -> list[float]:
    files = [str(path) for path in folder.glob("*.parquet")]
    with duckdb.connect() as database:
        rows = database.execute("SELECT value FROM read_parquet(?)", [files]).fetchall() if files else []
    return sorted(value for (value,) in rows)


class Disk:
    """A disk that can be unmounted. Its folder is then missing."""

    is_exactly_once = True

    def __init__(self, folder: Path) -> None:
        self._mount = folder / "mount"
        self._disk = folder / "disk"
        self._disk.mkdir()

    async def start(self) -> None:
        self.resume()

    def resume(self) -> None:
        self._mount.symlink_to(self._disk)

    def kill(self) -> None:
        self._mount.unlink(missing_ok=True)

    pause = kill

    def connector(self) -> Callable[[], Sink]:
        return partial(Parquet, self._mount / "numbers")

    async def received(self) -> list[float]:
        return values_in(self._disk / "numbers")

    async def rejected_event(self) -> None:
        """Every float fits."""


@pytest.mark.peers
class TestSink(SinkConformance):
    @pytest.fixture
    def peer(self, tmp_path: Path) -> Disk:
        return Disk(tmp_path)


async def test_a_failure_at_any_step_leaves_only_whole_files_and_none_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Finished files are moved away at once, as an uploader does."""
    for failing in range(5):
        folder = tmp_path / f"step-{failing}"
        sink = Parquet(folder)
        syncs = itertools.count()

        def sync(descriptor: int, syncs: Any = syncs, failing: int = failing) -> None:
            if next(syncs) == failing:
                raise OSError("the power is gone")

        with monkeypatch.context() as patch, pytest.raises(OSError, match="power"):
            patch.setattr(os, "fsync", sync)
            async with opened(sink):
                await sink.write(events_of(NUMBERS, 1.0), b"behind")
        taken = values_in(folder)
        for path in folder.glob("*.parquet"):
            path.unlink()
        async with opened(sink) as offset:
            if offset != b"behind":
                await sink.write(events_of(NUMBERS, 1.0), b"behind")
        assert taken + values_in(folder) == [1.0]
        assert not list(folder.glob(".*.part"))


async def test_a_value_that_fits_no_column_is_rejected(tmp_path: Path) -> None:
    counts = route("hub/line/counts", list[int])
    async with opened(sink := Parquet(tmp_path), counts):
        with pytest.raises(Rejected):
            await sink.write(events_of(counts, [2**64 - 1]), b"")
    assert not os.listdir(tmp_path)


async def test_corrections_and_repeats_change_only_the_files_of_their_rows(tmp_path: Path) -> None:
    graph = Graph()
    events = [graph.publish(NUMBERS, float(number), time=number * 10**9 + 1) for number in range(1, 7)]
    async with opened(sink := Parquet(tmp_path)):
        for batch in itertools.batched(events, 2, strict=True):
            await sink.write(batch, b"")
    # Such is a folder of an earlier release.
    next(tmp_path.glob(".*.files")).unlink()
    files = sorted(tmp_path.glob("*.parquet"))
    inodes = [path.stat().st_ino for path in files]
    unseen = graph.publish(NUMBERS, 7.0, time=1)
    corrections = [replace(graph, events[0], 11.0), withdraw(graph, events[2]), replace(graph, unseen, 17.0)]
    for batch in (corrections, corrections, [events[1], *events[3:], *corrections]):
        async with opened(sink := Parquet(tmp_path)):
            await sink.write(batch, b"")
        assert values_in(tmp_path) == [2, 4, 5, 6, 11, 17]
    assert files[2].stat().st_ino == inodes[2] and len(list(tmp_path.glob("*.parquet"))) == 4
    assert sorted(pq.read_table(files[0])["id"].to_pylist()) == sorted(event.id for event in events[:2])


async def test_a_failure_while_a_file_is_rewritten_leaves_one_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    graph = Graph()
    events = [graph.publish(NUMBERS, value) for value in (1.0, 2.0)]
    correction = replace(graph, events[0], 11.0)
    for failing in range(4):
        folder = tmp_path / f"step-{failing}"
        syncs = itertools.count()

        def sync(descriptor: int, syncs: Any = syncs, failing: int = failing) -> None:
            if next(syncs) == failing:
                raise OSError("the power is gone")

        async with opened(sink := Parquet(folder)):
            await sink.write(events, b"first")
            with monkeypatch.context() as patch, pytest.raises(OSError, match="power"):
                patch.setattr(os, "fsync", sync)
                await sink.write([correction], b"second")
        async with opened(sink):
            assert values_in(folder) in ([1, 2], [2, 11])
            await sink.write([correction], b"second")
        assert values_in(folder) == [2, 11]


@pytest.mark.parametrize("kind", [float, str])
async def test_a_replacement_can_have_other_columns_than_its_file(tmp_path: Path, kind: type) -> None:
    before = declared({"count": "int"})
    after = declared({"count": kind.__name__, "note": "str"})
    first, second = events_of(before, {"count": 1}, {"count": 2})
    async with opened(sink := Parquet(tmp_path), before):
        await sink.write([first, second], b"")
    value = {"count": kind(5), "note": "checked"}
    async with opened(sink, after):
        await sink.write([Graph().publish(after, value, time=first.time, key="a", _replaces=first)], b"")
    rows = [row for path in sorted(tmp_path.glob("*.parquet")) for row in pq.read_table(path).to_pylist()]
    assert [(row["count"], row.get("note"), list(row)[-1]) for row in rows] == [
        (2, None, "id"),
        (kind(5), "checked", "id"),
    ]


async def test_the_correction_of_a_file_that_is_gone_waits_as_a_dead_letter(
    tmp_path: Path, bench: Harness
) -> None:
    folder = tmp_path / "archive"

    async def has(*values: float) -> bool:
        return values_in(folder) == list(values)

    async with bench.gateway(Parquet(folder)) as (_, sink):
        first = await bench.hub.publish(RESULTS, 1.0)
        await until(partial(has, 1))
        (file,) = folder.glob("*.parquet")
        file.rename(moved := tmp_path / "moved")
        withdraw(bench.hub.bridge.graph, first)
        await bench.hub.publish(RESULTS, 2.0)
        await until(partial(has, 2))
        await until(lambda: sink.counters["dead_letters"] == 1)
        moved.rename(file)
        shown = await asyncio.to_thread(run_forked, ["consumer", "show", "tested"])
        assert file.name in shown.stdout
        await asyncio.to_thread(run_forked, ["consumer", "redrive", "tested"])
        await until(partial(has, 2))
        await until(lambda: sink.counters["dead_letters"] == 0)
