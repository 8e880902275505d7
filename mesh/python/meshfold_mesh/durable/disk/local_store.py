"""A node's SQLite file, which holds its outboxes, source offsets and consumer checkpoints.

They share one file, so that one transaction can change all of them. Small writes go to a `WriteAheadLog`
first, and move to the database with the next transaction, unless they stay in a segment (`segments`).
"""

import asyncio
import contextlib
import math
import os
import shutil
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from itertools import chain, takewhile
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final, NamedTuple

from meshfold_core.concurrency.tasks import settle
from meshfold_core.errors import StoreDamaged, StoreUnavailable
from meshfold_core.formats import Format
from meshfold_core.record_codec import Codec
from meshfold_mesh.durable.disk.segments import (
    INSERT_ROW,
    SEGMENTS_TABLE,
    delete_unused_files,
    move_rows,
    release_segments,
)
from meshfold_mesh.durable.disk.sqlite import connect, typed_errors, unavailable
from meshfold_mesh.durable.disk.write_ahead_log import SALT_BYTES, OpenRow, Row, WriteAheadLog

__all__ = ("REMOVED", "LocalStore", "OutboxTotals")

#: The result of a call, and its work. None closes the file.
_Call = tuple[asyncio.Future[Any], Callable[[sqlite3.Connection], object] | None]

_SETTINGS: Final = """
PRAGMA page_size = 16384;
-- The default again, because SQLite has converted it to a number of smaller pages.
PRAGMA cache_size = -2000;
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA secure_delete = OFF;
"""
_TABLES: Final = """
CREATE TABLE IF NOT EXISTS outbox (
    route TEXT, number INT, at_ms INT, events INT, size INT, segment INT, position INT, frames BLOB,
    PRIMARY KEY (route, number)
);
CREATE TABLE IF NOT EXISTS key_values (key TEXT PRIMARY KEY, value BLOB);
"""
_PUT: Final = "INSERT OR REPLACE INTO key_values VALUES (?, ?)"
#: Writing this as a value removes the key.
REMOVED: Final = b""
_SALT: Final = "salt of the row log"
_LOG_FILE: Final = "file of the row log"
#: The prefix of the key under which the `OpenRow` of a route is saved.
_OPEN_ROW: Final = "open row/"
#: The same for the number of its events that were evicted.
_EVICTED: Final = "evicted events/"
#: Seconds after which lazily written values are flushed if there has been no other write.
LATE_S: Final = 60.0
#: Expired rows are deleted regardless of their size once the oldest is overdue by this many milliseconds.
OVERDUE_MS: Final = 3_600_000
_IF_DAMAGED: Final = "restore it, or remove it and lose the events and offsets in it"
_ROW: Final = Codec("outbox.open_row", Row)


class OutboxTotals(NamedTuple):
    """Some rows of an outbox: the highest number, and the sums."""

    last: int = 0
    events: int = 0
    size_bytes: int = 0
    #: When the newest of the rows was written. Only `evict` sets it.
    at_ms: int = 0


class LocalStore:
    """Runs its operations in order, in a dedicated thread. The first operation creates the file.

    Every method raises `StoreUnavailable` if the disk is full or fails, `StoreDamaged` if the file is
    corrupt, and `UnsupportedFormat` if a newer version has written it.

    :param has_shreddable_data: while it returns True, no segments are created, because a segment also retains
        the replaced rows and values of other routes
    """

    def __init__(self, path: Path, has_shreddable_data: Callable[[], bool] = lambda: False) -> None:
        self._path = path
        self._has_shreddable_data = has_shreddable_data
        # An executor is avoided because its locks and its second future take as long as a fast disk.
        self._calls: SimpleQueue[_Call] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._closed = False
        self._db: sqlite3.Connection | None = None
        self._log = WriteAheadLog(path.with_name(f"{path.name}-rows"))
        #: The values that the next write includes, and since when they wait for one. Only the event loop uses
        #: them.
        self._late_values: dict[str, bytes] = {}
        self._late_since = 0.0
        #: the routes that have had an open row in this run; only the event loop uses it
        self._open_routes: set[str] = set()
        #: the open rows of earlier writers, by key; only the thread uses it
        self._recovered: dict[str, bytes] = {}

    def _call[T](self, operation: Callable[[sqlite3.Connection], T] | None) -> asyncio.Future[T]:
        if self._closed:
            raise StoreUnavailable(f"{self._path} is closed", path=str(self._path), because="closed")
        if self._thread is None:
            self._thread = threading.Thread(target=self._serve, name="meshfold-outbox", daemon=True)
            self._thread.start()
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._calls.put((done, operation))
        return done

    def _serve(self) -> None:
        """Run the calls up to the one that closes the file."""
        while True:
            done, operation = self._calls.get()
            result = None
            failure = None
            try:
                if operation is None:
                    self._finish()
                else:
                    result = self._run(operation)
            except Exception as error:  # noqa: BLE001 - the caller raises it
                failure = error
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                done.get_loop().call_soon_threadsafe(settle, done, result, failure)
            if operation is None:
                return

    def _run[T](self, operation: Callable[[sqlite3.Connection], T]) -> T:
        with typed_errors(self._path, if_damaged=_IF_DAMAGED):
            try:
                if self._db is None:
                    self._db = connect(self._path, Format.LOCAL_STORE, first=_SETTINGS, autocommit=True)
                    self._db.executescript(_TABLES + SEGMENTS_TABLE)
                    self._log.recover(_get(self._db, _SALT), int(_get(self._db, _LOG_FILE) or 0))
                    delete_unused_files(self._db, self._log)
                    self._adopt_recovered(self._db)
                return operation(self._db)
            except Exception as error:
                # Opening it again reads what is really on disk.
                self._disconnect()
                if isinstance(error, OSError):
                    raise unavailable(self._path, error) from None
                raise

    def _disconnect(self) -> None:
        db = self._db
        self._db = None
        if db is not None:
            db.close()
        self._log.close()

    def _finish(self) -> None:
        """Leave all rows in the database, if the disk allows it."""
        if self._db is not None and (self._log.rows or self._log.values):
            with contextlib.suppress(sqlite3.Error, OSError), self._transaction(self._db):
                pass
        self._disconnect()

    @contextlib.contextmanager
    def _transaction(self, db: sqlite3.Connection) -> Generator[None]:
        """Begin with the rows of the log, and commit. After an error, `_disconnect` rolls back."""
        salt = None if self._log.is_fresh else os.urandom(SALT_BYTES)
        number = self._log.number
        db.execute("BEGIN")
        if salt is not None:
            number = move_rows(db, self._log, may_keep_file=not self._has_shreddable_data())
            _write_values(db, {**self._log.values, _SALT: salt, _LOG_FILE: b"%d" % number})
        yield
        db.execute("COMMIT")
        if salt is not None:
            self._log.restart(salt, number)

    def _logged(self, route: str, after: int) -> list[Row]:
        """Reading does not move rows to the database, so that it works on a full disk."""
        return [row for row in self._log.rows if row.route == route and row.number > after]

    def write(self, rows: Sequence[Row], values: Mapping[str, bytes]) -> asyncio.Future[None]:
        """Start an atomic write.

        The data is on disk when the future completes. A failed call can be retried.
        """
        # Rows may need the late values, so every write includes them until one has succeeded.
        late = {key: values.get(key, value) for key, value in self._late_values.items()}
        self._late_values.update(late)
        values = {**late, **values}
        for row in rows:
            if isinstance(row, OpenRow):
                self._open_routes.add(row.route)
                values[_OPEN_ROW + row.route] = _ROW.encode(Row(*row))
            elif row.route in self._open_routes:
                values[_OPEN_ROW + row.route] = REMOVED
        rows = [row for row in rows if not isinstance(row, OpenRow)]

        def operation(db: sqlite3.Connection) -> None:
            if not self._log.append(rows, values):
                with self._transaction(db):
                    _insert_rows(db, rows)
                    _write_values(db, values)

        written = self._call(operation)
        if late:
            self._late_since = time.monotonic()
            written.add_done_callback(partial(self._remove_late_values, late))
        return written

    def _remove_late_values(self, late: Mapping[str, bytes], written: asyncio.Future[None]) -> None:
        if not written.cancelled() and written.exception() is None:
            self._late_values = {
                key: value for key, value in self._late_values.items() if late.get(key) != value
            }

    async def recover_open_row(self, route: str) -> None:
        """Turn the `OpenRow` that an earlier writer has left into a row. This works on a full disk."""

        def operation(db: sqlite3.Connection) -> None:
            if value := self._value(db, _OPEN_ROW + route):
                self._recovered[_OPEN_ROW + route] = value
                self._adopt_recovered(db)

        await self._call(operation)

    def _adopt_recovered(self, db: sqlite3.Connection) -> None:
        for key, value in self._recovered.items():
            if self._value(db, key) == value:
                self._log.adopt([_ROW.decode(value)], {key: REMOVED})

    def _value(self, db: sqlite3.Connection, key: str) -> bytes | None:
        return (self._log.values[key] or None) if key in self._log.values else _get(db, key)

    def put_lazily(self, key: str, value: bytes) -> None:
        """Add a value to the next write that succeeds. It is lost if the process exits first."""
        if not self._late_values:
            self._late_since = time.monotonic()
        self._late_values[key] = value

    async def write_overdue(self) -> None:
        """Write the late values, if they have waited for `LATE_S`."""
        if self._late_values and time.monotonic() - self._late_since >= LATE_S:
            await self.write((), {})

    async def replace(self, rows: Sequence[Row]) -> None:
        """Replace the frames of written rows. Rows that were deleted in the meantime stay deleted.

        Their segments are deleted, because a key that shredding does not erase may decrypt the old frames.
        """

        def operation(db: sqlite3.Connection) -> None:
            with self._transaction(db):
                db.executemany(
                    "UPDATE outbox SET size = ?, frames = ? WHERE route = ? AND number = ?",
                    ((len(row.frames), row.frames, row.route, row.number) for row in rows),
                )
                released = [segment for row in rows if (segment := self._absorb_segment(db, row)) is not None]
            self._delete_segments(released)

        await self._call(operation)

    def _absorb_segment(self, db: sqlite3.Connection, row: Row) -> int | None:
        """Move all rows of a row's segment, if it has one, into the database. Return the segment's number."""
        segments = db.execute(
            "SELECT number, last FROM segments"
            " WHERE number = (SELECT segment FROM outbox WHERE route = ? AND number = ?)",
            (row.route, row.number),
        ).fetchall()
        if not segments:
            return None
        ((segment, last),) = segments
        query = "SELECT segment, * FROM outbox WHERE route = ? AND number <= ? ORDER BY number DESC"
        with contextlib.closing(db.execute(query, (row.route, last))) as cursor:
            records = list(takewhile(lambda record: record[0] == segment, cursor))
        try:
            _insert_rows(db, [self._row_of(record[1:]) for record in records])
        except StoreDamaged:
            return None  # Reading the damaged row raises it. It must not block the others.
        db.execute("DELETE FROM segments WHERE number = ?", (segment,))
        return int(segment)

    def _delete_segments(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            # The next start deletes it otherwise.
            with contextlib.suppress(OSError):
                self._log.path_of(number).unlink()

    async def get(self, key: str) -> bytes | None:
        """Return a value, or None."""
        return await self._call(lambda db: self._value(db, key))

    async def scan(self, prefix: str) -> list[bytes]:
        """Return the values whose keys start with a prefix, in the order in which they were written."""
        query = "SELECT key, value FROM key_values WHERE key >= ? AND key < ? ORDER BY rowid"

        def operation(db: sqlite3.Connection) -> list[bytes]:
            logged = self._log.values
            stored = db.execute(query, (prefix, prefix + chr(sys.maxunicode))).fetchall()
            older = [bytes(value) for key, value in stored if key not in logged]
            return older + [
                value for key, value in logged.items() if key.startswith(prefix) and value != REMOVED
            ]

        return await self._call(operation)

    async def totals(self, route: str, after: int = 0) -> OutboxTotals:
        """Sum up the rows of a route after a number."""
        query = "SELECT max(number), sum(events), sum(size) FROM outbox WHERE route = ? AND number > ?"

        def operation(db: sqlite3.Connection) -> OutboxTotals:
            (sums,) = db.execute(query, (route, after)).fetchall()
            last, events, size = (value or 0 for value in sums)
            for row in self._logged(route, max(after, last)):
                last = row.number
                events = events + row.events
                size = size + len(row.frames)
            return OutboxTotals(last, events, size)

        return await self._call(operation)

    async def last_number(self, route: str) -> int:
        """Return the number of the newest row of a route; 0 if there is none."""

        def operation(db: sqlite3.Connection) -> int:
            ((last,),) = db.execute("SELECT max(number) FROM outbox WHERE route = ?", (route,)).fetchall()
            return max([last or 0, *(row.number for row in self._logged(route, 0))])

        return await self._call(operation)

    async def last_events(self, route: str) -> tuple[int, int]:
        """Return the number and the time in ms of the newest row with events; zeros if there is none."""
        query = "SELECT number, at_ms FROM outbox WHERE route = ? AND events ORDER BY number DESC LIMIT 1"

        def operation(db: sqlite3.Connection) -> tuple[int, int]:
            stored: list[tuple[int, int]] = db.execute(query, (route,)).fetchall()
            logged = [(row.number, row.at_ms) for row in self._logged(route, 0) if row.events]
            return max([*stored, *logged], default=(0, 0))

        return await self._call(operation)

    async def rows_without_events(self, route: str) -> int:
        """Count the rows of a route that have no events."""
        query = "SELECT count(*) FROM outbox WHERE route = ? AND NOT events"

        def operation(db: sqlite3.Connection) -> int:
            ((stored,),) = db.execute(query, (route,)).fetchall()
            return int(stored) + sum(not row.events for row in self._logged(route, 0))

        return await self._call(operation)

    async def rows(self, route: str, after: int, size_bytes: int) -> list[Row]:
        """Return the rows after a number, in order, until they have this size."""

        def operation(db: sqlite3.Connection) -> list[Row]:
            rows = list[Row]()
            left = size_bytes
            cursor = db.execute(
                "SELECT * FROM outbox WHERE route = ? AND number > ? ORDER BY number", (route, after)
            )
            for row in chain(map(self._row_of, cursor), self._logged(route, after)):
                rows.append(row)
                if (left := left - len(rows[-1].frames)) <= 0:
                    break
            cursor.close()
            return rows

        return await self._call(operation)

    def _row_of(self, record: tuple[Any, ...]) -> Row:
        route, number, at_ms, events, _, segment, position, frames = record
        if frames is not None:
            return Row(route, number, at_ms, events, frames)
        for row in self._log.read(segment, position):
            if (row.route, row.number) == (route, number):
                return row
        path = self._log.path_of(segment)
        raise StoreDamaged(
            f"{path} is missing or damaged",
            fix=f"restore it, or remove {self._path} and lose the events and offsets in it",
            path=str(path),
            offset=position,
        )

    async def evict(
        self,
        route: str,
        excess: OutboxTotals,
        before_ms: int,
        *,
        bytes_min: int = 0,
        events_max: float = math.inf,
    ) -> OutboxTotals:
        """Delete the oldest rows up to `excess.last` that are older than `before_ms` or within the excess.

        Return the totals of the deleted rows.

        :param bytes_min: delete nothing if less qualifies and more will follow, because a transaction
            writes about 100 kB
        :param events_max: delete no more events than this
        """

        def operation(db: sqlite3.Connection) -> OutboxTotals:
            gone = OutboxTotals()
            is_overdue = False
            cursor = db.execute(
                "SELECT number, at_ms, events, size FROM outbox WHERE route = ? AND number <= ?"
                " ORDER BY number",
                (route, excess.last),
            )
            logged = [(row.number, row.at_ms, row.events, len(row.frames)) for row in self._logged(route, 0)]
            for number, at_ms, events, size in chain(cursor, logged):
                if (
                    number > excess.last
                    or gone.events + events > events_max
                    or (
                        at_ms >= before_ms
                        and gone.events + events > excess.events
                        and gone.size_bytes >= excess.size_bytes
                    )
                ):
                    break
                gone = OutboxTotals(
                    number, gone.events + events, gone.size_bytes + size, max(gone.at_ms, at_ms)
                )
                is_overdue |= at_ms < before_ms - OVERDUE_MS
            cursor.close()
            if gone.last < excess.last and gone.size_bytes < bytes_min and not is_overdue:
                return OutboxTotals()
            if gone.last:
                with self._transaction(db):
                    db.execute("DELETE FROM outbox WHERE route = ? AND number <= ?", (route, gone.last))
                    before = int(_get(db, _EVICTED + route) or 0)
                    _write_values(db, {_EVICTED + route: b"%d" % (before + gone.events)})
                    released = release_segments(db, route, gone.last)
                self._delete_segments(released)
            return gone

        return await self._call(operation)

    async def disk_space(self) -> tuple[int, int]:
        """Return the size of the disk, and the free bytes. These include the unused pages of the file."""

        def operation(db: sqlite3.Connection) -> tuple[int, int]:
            usage = shutil.disk_usage(self._path.parent)
            query = "SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size"
            ((unused_bytes,),) = db.execute(query).fetchall()
            return usage.total, usage.free + unused_bytes

        return await self._call(operation)

    async def evicted_events(self, route: str) -> int:
        """Return how many events `evict` has ever deleted of a route."""
        return int(await self.get(_EVICTED + route) or 0)

    async def close(self) -> None:
        """Close the file after the calls that wait. Idempotent."""
        if self._thread is None or self._closed:
            self._closed = True
            return
        done: asyncio.Future[None] = self._call(None)
        self._closed = True
        await done
        self._thread.join()


def _get(db: sqlite3.Connection, key: str) -> bytes | None:
    rows = db.execute("SELECT value FROM key_values WHERE key = ?", (key,)).fetchall()
    return bytes(rows[0][0]) if rows else None


def _insert_rows(db: sqlite3.Connection, rows: Sequence[Row]) -> None:
    db.executemany(INSERT_ROW, ((*row[:-1], len(row.frames), None, None, row.frames) for row in rows))


def _write_values(db: sqlite3.Connection, values: Mapping[str, bytes]) -> None:
    db.executemany(_PUT, (pair for pair in values.items() if pair[1] != REMOVED))
    db.executemany(
        "DELETE FROM key_values WHERE key = ?", ((key,) for key in values if values[key] == REMOVED)
    )
