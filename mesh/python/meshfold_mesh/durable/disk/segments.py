"""Keeps full files of the write-ahead log as segments, so that large rows are written only once.

Moving a row into SQLite writes it two more times. If the rows of one route fill much of the log, the database
records only their positions, and the log continues in a new file.

Invariant: a segment belongs to one route, and is deleted after the last of its rows.
"""

import sqlite3
from collections import Counter
from typing import Final

from meshfold_mesh.durable.disk.write_ahead_log import WriteAheadLog

__all__ = ("INSERT_ROW", "SEGMENTS_TABLE", "delete_unused_files", "move_rows", "release_segments")

SEGMENTS_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS segments (number INTEGER PRIMARY KEY, route TEXT, last INT);"
)
#: Rows are worth a file if they have this size, and fill half of it.
SEGMENT_BYTES_MIN: Final = 256 * 1024
INSERT_ROW: Final = "INSERT OR REPLACE INTO outbox VALUES (?, ?, ?, ?, ?, ?, ?, ?)"


def _owner(log: WriteAheadLog) -> str | None:
    sizes = Counter[str]()
    for row in log.rows if log.is_synced else ():
        sizes[row.route] += len(row.frames)
    least = max(SEGMENT_BYTES_MIN, log.size_bytes // 2)
    return next((route for route, size in sizes.items() if size >= least), None)


def move_rows(db: sqlite3.Connection, log: WriteAheadLog, *, may_keep_file: bool) -> int:
    """Add the rows of the log to a transaction. Return the number of the file in which the log continues."""
    owner = _owner(log) if may_keep_file else None
    records: list[tuple[object, ...]] = []
    for row in log.rows:
        stays = row.route == owner
        content = (
            (log.number, log.positions[row.route, row.number], None) if stays else (None, None, row.frames)
        )
        records.append((*row[:-1], len(row.frames), *content))
    db.executemany(INSERT_ROW, records)
    if owner is None:
        return log.number
    log.truncate()
    last = max(row.number for row in log.rows if row.route == owner)
    db.execute("INSERT INTO segments VALUES (?, ?, ?)", (log.number, owner, last))
    return log.number + 1


def release_segments(db: sqlite3.Connection, route: str, last: int) -> list[int]:
    """Remove the segments without rows after `last`. Return their numbers, to delete after the commit."""
    condition = "FROM segments WHERE route = ? AND last <= ?"
    numbers = [number for (number,) in db.execute(f"SELECT number {condition}", (route, last))]
    db.execute(f"DELETE {condition}", (route, last))
    return numbers


def delete_unused_files(db: sqlite3.Connection, log: WriteAheadLog) -> None:
    """Delete the segments that a crash has left behind."""
    used = {log.path, *(log.path_of(number) for (number,) in db.execute("SELECT number FROM segments"))}
    for path in log.path.parent.glob(f"{log.path_of(0).name}*"):
        if path not in used:
            path.unlink()
