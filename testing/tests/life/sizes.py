"""Measures the files, tables and lists of a mesh, for the check that none of them keeps growing."""

import contextlib
import shutil
import sqlite3
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from meshfold.testing import SimulatedMesh
from meshfold_mesh.voter.backup_schedule import DAYS_KEPT

#: It keeps events until their retention ends, so it grows as long as there are new ones.
OUTBOX: Final = "outbox"
#: An outbox keeps the key of each epoch in which it got a row, so its metadata grows until rows are evicted.
FILTERS: Final = {
    "key_values": "WHERE key NOT IN (SELECT 'outbox rows/' || route FROM outbox WHERE number = 1)"
}
#: A voter keeps the 96 bytes of each weekly rotation, because they open what was stored then.
ROOT_KEYS: Final = "keys/root-*.key"
#: Backups come and go. A week touches eight days, the one before the newest is kept too, and a new one is
#: there before the oldest goes.
BACKUPS_MAX: Final = DAYS_KEPT + 3
SQLITE_MAGIC: Final = b"SQLite format 3\0"


async def measure(mesh: SimulatedMesh, nodes: Iterable[str], *, quiet: bool) -> dict[str, int]:
    """Return sizes by their names.

    :param quiet: whether nothing is published or ordered. Then no file may grow. Otherwise logs grow up to
        their limits, so only the number of files, the tables and the lists are measured
    """
    sizes: dict[str, int] = {}
    for node in nodes:
        folder = mesh.folder(node)
        backups = list(folder.glob("backups/*.backup"))
        assert len(backups) <= BACKUPS_MAX, f"{node} keeps {len(backups)} backups"
        paths = sorted(path for path in folder.rglob("*") if path.is_file() and path.parent.name != "backups")
        sizes[f"files of {node}"] = sum(not path.match(ROOT_KEYS) for path in paths)
        for path in paths:
            if quiet:
                sizes[f"{node}/{path.relative_to(folder)}"] = path.stat().st_size
            elif _is_database(path):
                sizes |= {f"table {table} of {node}": size for table, size in _tables(path).items()}
    if not quiet:
        grants = await mesh.command("grant ls --json")
        sizes["list of grants"] = len(grants.json["grants"])
    return sizes


def _is_database(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC


def _tables(path: Path) -> dict[str, int]:
    """Return the bytes in each table. It reads a copy, because the node has locked the database."""
    with tempfile.TemporaryDirectory() as folder:
        for part in (path, path.with_name(f"{path.name}-wal")):
            if part.exists():
                shutil.copy(part, folder)
        with contextlib.closing(sqlite3.connect(Path(folder, path.name))) as database:
            tables = [
                name for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'")
            ]
            return {
                table: sum(
                    len(cell) if isinstance(cell, bytes | str) else 8
                    for row in database.execute(f"SELECT * FROM {table} {FILTERS.get(table, '')}")
                    for cell in row
                )
                for table in tables
                if table != OUTBOX
            }
