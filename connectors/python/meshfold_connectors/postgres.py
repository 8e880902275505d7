"""A PostgreSQL sink, built on asyncpg.

Rows and the sink's offset are written in one transaction, which gives exactly-once delivery.
"""

import contextlib
import functools
import math
import random
from collections.abc import AsyncGenerator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from operator import attrgetter
from typing import Any, ClassVar, Final, cast

import asyncpg
import msgspec

from meshfold_connectors.postgres_offset import (
    OFFSET_COLUMNS,
    OFFSETS,
    PIECE_CLAUSES,
    OffsetWrite,
    StoredOffset,
)
from meshfold_connectors.postgres_results import FLAG_COLUMN, StoredRow, changes, signed
from meshfold_connectors.postgres_server import PostgresServer
from meshfold_connectors.postgres_table import Table, column_names_of, column_type, quoted
from meshfold_connectors.tls import Tls
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.history.layout import Layout
from meshfold_core.model.event import Event
from meshfold_core.model.results import MARKS, bounds_of, last_updates, marks_of
from meshfold_core.model.versions import first_id, last_versions
from meshfold_core.ports.connectors import Secret, Setup
from meshfold_core.schema.codec import finite
from meshfold_native import correction_indices

__all__ = ("Postgres",)

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
#: The classes of errors that one row causes: its data, a constraint, a limit,
#: or an exception that a trigger raises.
_ROW_ERRORS: Final = ("22", "23", "54", "P0001")
#: A lost connection, a deadlock, a cancelled statement or a shutdown.
_TRANSIENT_ERRORS: Final = ("08", "40", "57")
#: A duplicate value and a character that the database cannot store. They never apply to every row.
_VALUE_ERRORS: Final = ("23505", "22P05")
#: The number of rows of a failed batch that are tried individually. Each retry takes another sample.
TRIAL_ROWS: Final = 32
#: The server ends a transaction of a sink that has stopped responding, because it holds a lock.
IDLE_TIMEOUT: Final = "15s"
_BOUNDS_PROBLEM: Final = "window columns"

#: The time and the id of a row.
_RowKey = tuple[datetime, str]


class Postgres:
    """A sink that inserts one row for each event into a PostgreSQL table, exactly once.

    The sink stores its offset in the table `meshfold_offsets`, in the same transaction as the rows. The
    columns are `time`, `device`, `key`, `event_id`, and either `value` or the fields of a record. The sink
    creates the table if necessary, adds columns for new fields, and widens integer columns. If you create the
    table yourself, it needs a unique index on `(time, event_id)`, and `time` must be a `timestamptz` with
    microseconds. A field with the name of a system column, such as `xmin`, is written as `xmin_`.

    A replacement updates the row of its first version, which keeps its `event_id`, and a withdrawal deletes
    that row. Both happen in the transaction of their batch.

    A rewind of the sink updates the rows that differ from their events, which fills the columns of new
    fields. It leaves them alone if the database allows the sink no `UPDATE` of the table.

    With the first result of a window, the sink adds the columns `result_id` and `provisional`. Each result
    has one row: an update replaces the provisional row atomically, and a correction the final one.
    With the first event that is tainted `STATE_PARTIAL` or `STATE_EARLY`, it adds the boolean column
    `state_partial` or `state_early`.

    The first result of a window also adds the columns `window_start` and `window_end`. If the sink cannot add
    them, it writes the rows without them, and `meshfold status` shows a warning with the statement to run. It
    leaves a column of such a name alone if that is generated, or does not hold times.

    If the table does not fit the route and the sink cannot migrate it, the sink waits, and `meshfold status`
    shows the statement to run. An event becomes a dead letter only if the database rejects its row in
    particular.

    `PG*` environment variables, `.pgpass` and `~/.postgresql` are ignored. Requires the `postgres` extra.

    >>> from meshfold.connectors import Postgres
    >>> Postgres("postgresql://plant@db.local/plant", table="means").reaches
    [Reach(effect='connect', target='db.local:5432')]

    :param url: `postgresql://USER@HOST:PORT/DATABASE`
    :param table: `TABLE` or `SCHEMA.TABLE`
    :param password: the password of the user in the URL
    :param tls: the certificates for TLS. None connects without TLS
    :param insecure: whether the login may be sent to another machine without TLS
    :param refill: whether to backfill when the last written row has disappeared, for example after only this
        table was restored. The sink then writes every event that the route still retains and the table lacks.
        Disable it if recent rows are deleted on purpose
    :param provisional: whether to write provisional results. With False, it writes only final ones, and adds
        no columns for them
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = ("url", "password", "tls", "insecure")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "postgresql://example@NAME/example"}
    corrections = True
    is_atomic = True

    def __init__(
        self,
        url: str,
        *,
        table: str,
        password: Secret | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
        refill: bool = True,
        provisional: bool = True,
    ) -> None:
        self._server = PostgresServer(url, password, tls, insecure=insecure)
        self.reaches = self._server.reaches
        *schema, name = table.split(".", 1)
        self._table = ".".join(map(quoted, (*schema, name)))
        self._offsets = ".".join(map(quoted, (*schema, OFFSETS)))
        self._definition = Table(self._table)
        self._refill = refill
        self.provisional = provisional
        self._connection: Any = None
        #: the transaction that `begin` has opened, and the rows that it has deleted
        #: whether the table has accepted a trial row since the last write
        self._has_passed_trial = False
        #: the time and the id of the row that was written last
        self._last_row: _RowKey | None = None

    async def open(self, setup: Setup) -> bytes:
        """See `Sink.open`."""
        layout = self._layout = Layout(setup.route.schema, None)
        self._id = layout.free_name("event_id")
        self._owner = self._table, setup.name, setup.route.address
        columns = {layout.time: "timestamptz", layout.device: "text", layout.key: "text", self._id: "text"}
        names = self._field_columns = column_names_of(layout.fields)
        columns |= {names[name]: column_type(shape, layout.root) for name, shape in layout.fields.items()}
        self._row_key = f"{quoted(layout.time)}, {quoted(self._id)}"
        self._result_columns = layout.free_name("result_id"), layout.free_name("provisional")
        self._mark_columns = {mark: layout.free_name(mark) for mark in MARKS}
        self._connection = await self._server.connect(setup)
        await Table(self._offsets).migrate(self._connection, OFFSET_COLUMNS, "into_table, sink, route")
        await self._definition.require_exact_times(self._connection, layout.time)
        existing = await self._definition.column_names(self._connection)
        taken = await self._definition.names_without_times(self._connection)
        self._bound_columns = {
            bound: name for bound, name in layout.bound_names().items() if name not in taken
        }
        self._may_add_bounds = True
        self._problems = setup.problems
        columns |= {name: "timestamptz" for name in self._bound_columns.values() if name in existing}
        # A correction may have to remove a mark.
        columns |= {name: FLAG_COLUMN for name in self._mark_columns.values() if name in existing}
        if existing.issuperset(self._bound_columns.values()):
            setup.problems.clear(_BOUNDS_PROBLEM)
        await self._use_columns(columns, with_results=existing.issuperset(self._result_columns))
        if error := await self._trial_insert("[]"):
            raise self._table_error(error)
        self._offset = StoredOffset()
        if (stored := await StoredOffset.read(self._connection, self._offsets, self._owner)) is not None:
            offset, row = stored
            self._last_row = row["last_time"], row["last_id"]
            if await self._has_last_row():
                return offset
        self._last_row = None
        return b""

    async def _use_columns(self, columns: dict[str, str], *, with_results: bool) -> None:
        if with_results:
            columns = columns | dict(zip(self._result_columns, ("bigint", FLAG_COLUMN), strict=True))
        await self._migrate(columns)
        self._columns = columns
        self._has_results = with_results
        on_conflict = await self._conflict_action()
        #: whether an insert overwrites all rows of an earlier version
        self._overwrites = on_conflict != "NOTHING" and self._layout.schema.kind != "arrow"
        self._insert = self._statement(columns, on_conflict)
        self._insert_with_piece = self._statement(columns, on_conflict, *PIECE_CLAUSES)

    async def _conflict_action(self) -> str:
        """Return what happens to a row that is written again. An append-only table keeps it as it is."""
        layout = self._layout
        identifying = layout.time, layout.device, layout.key, self._id
        names = [quoted(name) for name in self._columns if name not in identifying]
        stored, new = (", ".join(f"{row}.{name}" for name in names) for row in ("stored", "excluded"))
        # Rows are compared as text, because some types have no equality.
        update = f"UPDATE SET ({', '.join(names)}) = ROW({new}) WHERE ROW({stored})::text <> ROW({new})::text"
        return update if names and await self._trial_insert("[]", update) is None else "NOTHING"

    async def _migrate(self, columns: dict[str, str], rows: Sequence[dict[str, Any]] = ()) -> bool:
        return await self._definition.migrate(self._connection, columns, self._row_key, rows)

    @contextlib.asynccontextmanager
    async def _rolled_back(self) -> AsyncGenerator[None]:
        trial = self._connection.transaction()
        await trial.start()
        try:
            yield
        except Exception:
            await trial.rollback()
            raise
        # After a cancellation, the server may not respond.
        await trial.rollback()

    async def _use_bound_columns(self) -> None:
        """Add the columns once for each connection. A table that cannot get them still gets its rows."""
        columns = self._columns | dict.fromkeys(self._bound_columns.values(), "timestamptz")
        if not self._may_add_bounds and columns.keys() - await self._definition.column_names(
            self._connection
        ):
            return
        self._may_add_bounds = False
        try:
            await self._use_columns(columns, with_results=self._has_results)
        except ConfigError as error:
            what = f"it writes results without the bounds of their windows: {error.what}"
            self._problems.report(_BOUNDS_PROBLEM, what, severity="warning", fix=error.fix)
        else:
            self._problems.clear(_BOUNDS_PROBLEM)

    async def _trial_insert(self, document: str, on_conflict: str = "NOTHING") -> Exception | None:
        """Insert a JSON array of rows, and roll back. Return the database's objection, if any."""
        names = ", ".join(map(quoted, self._columns))
        try:
            async with self._rolled_back():
                await self._connection.execute("SET CONSTRAINTS ALL IMMEDIATE")
                await self._connection.execute(
                    f"INSERT INTO {self._table} AS stored ({names})"
                    f" SELECT {names} FROM json_populate_recordset(NULL::{self._table}, $1::json)"
                    f" ON CONFLICT ({self._row_key}) DO {on_conflict}",
                    document,
                )
        except asyncpg.PostgresError as error:
            if str(getattr(error, "sqlstate", "")).startswith(_TRANSIENT_ERRORS):
                raise
            return cast(Exception, error)
        return None

    def _table_error(self, error: Any) -> ConfigError:
        fixes = {
            "42P10": f"run: CREATE UNIQUE INDEX ON {self._table} ({self._row_key})",
            "42501": f"run: GRANT SELECT, INSERT, UPDATE, DELETE ON {self._table}, {self._offsets}"
            f" TO {quoted(self._server.user)}",
        }
        fix = fixes.get(error.sqlstate, "correct this in the database")
        return ConfigError(f"{self._table} accepts no rows: {error.message}", fix=fix, item="table")

    async def _classify(self, error: Any, rows: Sequence[dict[str, Any]]) -> Exception:
        """Return `Rejected` if a row has caused an error, and `ConfigError` if the table has."""
        if error.sqlstate == "23502" and error.column_name not in (None, *self._columns):
            return self._definition.unwritten_column(error.column_name)
        lacks_partition = error.sqlstate == "23514" and error.constraint_name is None
        if lacks_partition:
            return self._table_error(error)
        rejected = Rejected(f"the database rejected the row: {error}")
        if error.sqlstate in _VALUE_ERRORS:
            return rejected
        # Foreign keys are checked only for a new row. Other constraints run before a conflict is detected.
        if control := await self._copy_last_row(has_new_id=error.sqlstate == "23503"):
            fails_too = getattr(await self._trial_insert(control), "message", None) == error.message
            return self._table_error(error) if fails_too else rejected
        # The result is kept, because the batch is now bisected down to its rejected rows.
        self._has_passed_trial = self._has_passed_trial or await self._accepts_any(rows)
        if self._has_passed_trial:
            return rejected
        return ConfigError(
            f"{self._table} has not accepted a row yet: {error.message}",
            fix="correct the table, or skip invalid events with `meshfold consumer seek`",
            item="table",
        )

    async def _copy_last_row(self, *, has_new_id: bool) -> str | None:
        """Return the last written row as a JSON array, if the table has it."""
        document: str | None = await self._connection.fetchval(
            f"SELECT json_agg(to_jsonb(stored.*) || $3::jsonb) FROM {self._table} AS stored"
            f" WHERE ({self._row_key}) = ($1, $2)",
            *self._last_row or (None, None),
            msgspec.json.encode({self._id: "trial"} if has_new_id else {}).decode(),
        )
        return document

    async def _accepts_any(self, rows: Sequence[dict[str, Any]]) -> bool:
        for row in random.sample(rows, min(len(rows), TRIAL_ROWS)):
            if await self._trial_insert(msgspec.json.encode([row]).decode()) is None:
                return True
        return False

    def _statement(
        self, columns: dict[str, str], on_conflict: str, condition: str = "", writes: str = ""
    ) -> str:
        """Return the insert as a single statement, and therefore a single transaction.

        The statement returns true if the last written row still exists. Otherwise it writes nothing.
        """
        names = ", ".join(map(quoted, columns))
        return f"""
            WITH intact AS (
                SELECT ($8::timestamptz IS NULL
                    OR EXISTS (SELECT FROM {self._table} WHERE ({self._row_key}) = ($8, $9)))
                    {condition.format(offsets=self._offsets)} AS yes
            ), inserted AS (
                INSERT INTO {self._table} AS stored ({names})
                SELECT {names} FROM json_populate_recordset(NULL::{self._table}, $7::json)
                WHERE (SELECT yes FROM intact)
                ON CONFLICT ({self._row_key}) DO {on_conflict}
            ){writes.format(offsets=self._offsets)}
            INSERT INTO {self._offsets} SELECT $1, $2, $3, $4, $5, $6 WHERE (SELECT yes FROM intact)
            ON CONFLICT (into_table, sink, route) DO UPDATE SET sink_offset = $4, last_time = $5,
                last_id = $6
            RETURNING true"""

    async def _has_last_row(self) -> bool:
        query = f"SELECT EXISTS (SELECT FROM {self._table} WHERE ({self._row_key}) = ($1, $2))"
        return not self._refill or bool(await self._connection.fetchval(query, *self._last_row or ()))

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        events = last_versions(events)
        has_results = (self.provisional or self._has_results) and _has_any(events, "result_id")
        if has_results and not self._has_results:
            await self._use_columns(self._columns, with_results=True)
        marks = {mark for event in filter(attrgetter("taints"), events) for mark in marks_of(event)}
        if added := sorted({self._mark_columns[mark] for mark in marks} - self._columns.keys()):
            columns = self._columns | dict.fromkeys(added, FLAG_COLUMN)
            await self._use_columns(columns, with_results=self._has_results)
        if self._bound_columns.values() - self._columns.keys() and _has_any(events, "window_end"):
            await self._use_bound_columns()
        planned = self._offset.plan(offset)
        try:
            if has_results or correction_indices(list(events)):
                self._last_row = await self._replace_rows(last_updates(events), planned)
            else:
                self._last_row = await self._write_rows(events, planned, self._last_row)
        except asyncpg.PostgresError as error:
            state = str(getattr(error, "sqlstate", ""))
            if state.startswith(_TRANSIENT_ERRORS):
                raise
            if not state.startswith(_ROW_ERRORS):
                raise self._table_error(error) from None
            values = self._columns_of([event for event in events if not event.withdrawn])
            rows = [dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True)]
            if await self._migrate(self._columns, rows):
                return await self.write(events, offset)
            raise await self._classify(error, rows) from None
        self._offset.written(planned)
        self._has_passed_trial = False

    async def _lock(self) -> None:
        """Exclude a node that has lost its lease until the transaction ends, but no sink of another route."""
        await self._connection.execute(f"SET LOCAL idle_in_transaction_session_timeout = '{IDLE_TIMEOUT}'")
        await self._connection.execute(
            "SELECT pg_advisory_xact_lock(hashtext($1), hashtext($2))", self._table, self._owner[2]
        )

    async def _newest_row(self) -> _RowKey | None:
        order = f"{quoted(self._layout.time)} DESC, {quoted(self._id)} DESC"
        newest = await self._connection.fetchrow(
            f"SELECT {self._row_key} FROM {self._table} ORDER BY {order} LIMIT 1"
        )
        return None if newest is None else (newest[0], newest[1])

    async def _replace_rows(self, events: Sequence[Event[Any]], offset: OffsetWrite) -> _RowKey | None:
        """Write events in place of their provisional rows and earlier versions. Return the last row."""
        connection = self._connection
        async with connection.transaction():
            await self._lock()
            stored = await self._rows_of_results(events)
            inserted, replaced = changes(events, stored)
            inserted = [event for event in inserted if not event.withdrawn]
            keys = [(row.time, row.id) for row in replaced] + await self._rows_of_earlier_versions(events)
            if keys:
                await connection.execute(
                    f"DELETE FROM {self._table} WHERE ({self._row_key})"
                    " IN (SELECT * FROM unnest($1::timestamptz[], $2::text[]))",
                    *zip(*keys, strict=True),
                )
            kept = None if self._last_row in keys else self._last_row
            if kept is None and not inserted:
                kept = await self._newest_row()
            return await self._write_rows(inserted, offset, kept)

    async def _rows_of_results(self, events: Sequence[Event[Any]]) -> list[StoredRow]:
        results = [event for event in events if event.result_id is not None]
        if not (results and self._has_results):
            return []
        time, device, result_id, provisional = map(
            quoted, (self._layout.time, self._layout.device, *self._result_columns)
        )
        rows = await self._connection.fetch(
            f"SELECT {self._row_key}, {device}, {result_id}, {provisional} FROM {self._table}"
            f" WHERE {time} = ANY($1) AND {result_id} = ANY($2)",
            list({_time_of(event.time) for event in results}),
            [signed(event.result_id) for event in results],
        )
        return [StoredRow(*row) for row in rows]

    async def _rows_of_earlier_versions(self, events: Sequence[Event[Any]]) -> list[_RowKey]:
        """Return the rows that corrections remove, and that no insert overwrites."""
        removing = [event for event in events if event.withdrawn or (event.replaces and not self._overwrites)]
        if not removing:
            return []
        time, device, own_id = map(quoted, (self._layout.time, self._layout.device, self._id))
        rows = await self._connection.fetch(
            f"SELECT {self._row_key}, {device} FROM {self._table}"
            f" WHERE {time} = ANY($1) AND split_part({own_id}, '/', 1) = ANY($2)",
            list({_time_of(event.time) for event in removing}),
            [event.replaces for event in removing],
        )
        # Another site could name the ids of any events.
        named = {(event.replaces, event.device) for event in removing}
        return [(row[0], row[1]) for row in rows if (row[1].partition("/")[0], row[2]) in named]

    async def _write_rows(
        self, events: Sequence[Event[Any]], offset: OffsetWrite, before: _RowKey | None
    ) -> _RowKey | None:
        """Insert events if the row `before` still exists. Return the row that was written last."""
        columns = self._columns_of(events)
        last_row = (columns[self._layout.time][-1], columns[self._id][-1]) if events else before
        rows = list(map(_row_type(*columns), *columns.values(), strict=True))
        if len(set(columns[self._id])) < len(rows):
            # One statement cannot update a row that it has inserted.
            keys = zip(columns[self._layout.time], columns[self._id], strict=True)
            rows = list(dict(zip(keys, rows, strict=True)).values())
        document = msgspec.json.encode(rows).decode()
        is_written = await self._connection.fetchval(
            self._insert_with_piece if offset.piece else self._insert,
            *self._owner,
            offset.value,
            *last_row or (None, None),
            document,
            *(self._refill and before) or (None, None),
            *offset.piece,
        )
        if not is_written and offset.piece and await self._has_last_row():
            raise ConnectionResetError(f"another node has changed the offset in {self._offsets}")
        if not is_written:
            raise ConnectionResetError(
                f"{self._table} has lost the row that was written last, and is filled again;"
                " if rows are removed on purpose, turn refill off"
            )
        return last_row

    def _columns_of(self, events: Sequence[Event[Any]]) -> dict[str, list[Any]]:
        """Return the values of the rows for each column."""
        layout = self._layout
        columns: dict[str, list[Any]] | None = layout.table_columns(events)
        ids = [event.replaces or event.id for event in events]
        if columns is None:
            rows = [
                (event, place, row) for event in events for place, row in enumerate(layout.table_rows(event))
            ]
            events = [event for event, _, _ in rows]
            ids = [f"{first_id(event)}/{place}" if place else first_id(event) for event, place, _ in rows]
            columns = {name: [row.get(name) for _, _, row in rows] for name in layout.fields}
        # Decoded JSON has neither bytes nor NaN.
        for name, values in () if layout.schema.kind == "json" else list(columns.items()):
            if layout.schema.kind != "float" or not math.isfinite(sum(filter(None, values))):
                columns[name] = [_plain(value) for value in values]
        columns = {self._field_columns[name]: values for name, values in columns.items()}
        times_ns = [event.time for event in events]
        times = {time_ns: _time_of(time_ns) for time_ns in set(times_ns)}
        columns[layout.time] = [times[time_ns] for time_ns in times_ns]
        columns[layout.device] = [event.device for event in events]
        columns[layout.key] = [event.key for event in events]
        columns[self._id] = ids
        if self._has_results:
            result_id, provisional = self._result_columns
            columns[result_id] = [signed(event.result_id) for event in events]
            columns[provisional] = [event.provisional for event in events]
        for mark, name in self._mark_columns.items():
            if name in self._columns:
                columns[name] = [mark in marks_of(event) for event in events]
        bound_columns = {bound: name for bound, name in self._bound_columns.items() if name in self._columns}
        bounds = [bounds_of(event) for event in events] if bound_columns else []
        for bound, name in bound_columns.items():
            columns[name] = [_time_of(own[bound]) if bound in own else None for own in bounds]
        return columns

    @property
    def is_disconnected(self) -> bool:
        """See `Sink`."""
        return self._connection is not None and self._connection.is_closed()

    async def close(self) -> None:
        """See `Sink.close`."""
        if self._connection is not None:
            self._connection.terminate()
        self._connection = None


@functools.lru_cache(256)
def _row_type(*names: str) -> type[msgspec.Struct]:
    """Return a class that is encoded as a JSON object with these fields, and costs less than a dict."""
    fields = {f"f{index}": name for index, name in enumerate(names)}
    return msgspec.defstruct("Row", list(fields), rename=fields, gc=False)


def _has_any(events: Sequence[Event[Any]], attribute: str) -> bool:
    """Return whether an attribute of any event is not None."""
    return list(map(attrgetter(attribute), events)).count(None) < len(events)


def _time_of(time_ns: int) -> datetime:
    return _EPOCH + timedelta(microseconds=time_ns // 1000)


def _plain(value: object) -> object:
    return f"\\x{value.hex()}" if isinstance(value, bytes) else finite(value)
