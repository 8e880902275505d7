"""A power cut discards what the files of a machine have not synced."""

import asyncio
import os
import sqlite3
from pathlib import Path

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh, simulate
from meshfold_core.files import replace_file, sync_path

pytestmark = pytest.mark.slow


def write_files(folder: Path) -> None:
    folder.mkdir()
    for name in ("rewritten", "overwritten", "truncated", "replaced", "synced"):
        replace_file(folder / name, b"old")
    for name in ("rewritten", "created", "temporary", "synced"):
        (folder / name).write_bytes(b"newer")
    sync_path(folder / "synced")
    (folder / "temporary").replace(folder / "replaced")
    os.truncate(folder / "truncated", 1)
    with open(folder / "appended", "ab", buffering=0) as file:
        file.write(b"old")
        os.fsync(file)
        file.write(b"er")
    descriptor = os.open(folder / "overwritten", os.O_WRONLY)
    os.write(descriptor, b"12")
    os.pwrite(descriptor, b"345", 1)
    os.close(descriptor)


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_only_a_power_cut_of_the_same_machine_discards_unsynced_writes(tmp_path: Path) -> None:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        write_files(tmp_path / "draft")
        (tmp_path / "draft").rename(tmp_path / "files")
        (tmp_path / "database").touch()
        sqlite3.connect(tmp_path / "database").executescript("CREATE TABLE numbers AS SELECT 7")

    async def test(mesh: SimulatedMesh) -> None:
        await mesh.start(("edge", app), "office")
        await mesh.until((tmp_path / "database").exists)
        mesh.kill("edge")
        mesh.cut_power("office")
        assert contents(tmp_path / "files") == {
            **dict.fromkeys(("rewritten", "created", "replaced", "synced"), b"newer"),
            "appended": b"older",
            "overwritten": b"1345",
            "truncated": b"o",
        }
        mesh.cut_power("edge")
        assert contents(tmp_path / "files") == {
            **dict.fromkeys(("rewritten", "appended", "overwritten", "truncated"), b"old"),
            "created": b"",
            "replaced": b"",
            "synced": b"newer",
        }
        assert sqlite3.connect(tmp_path / "database").execute("SELECT * FROM numbers").fetchall() == [(7,)]

    simulate(test)
