"""Parquet files, as DuckDB reads them."""

import itertools
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import duckdb
import pytest

from connectors.tests.support.direct import events_of, opened
from meshfold.connectors import Parquet, Sink
from meshfold.connectors.conformance import SinkConformance
from meshfold.core import route
from meshfold.core.errors import Rejected
from meshfold_connectors.conformance.harness import NUMBERS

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
