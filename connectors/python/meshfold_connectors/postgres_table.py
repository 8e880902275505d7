"""Compares a PostgreSQL table with the columns of a route, and migrates it if no data can be lost."""

import contextlib
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import asyncpg

from meshfold_core.errors import ConfigError
from meshfold_core.history.layout import choices

__all__ = ("Table", "column_names_of", "column_type", "quoted")

NAME_BYTES_MAX: Final = 63
#: A migration locks its table, so one that takes longer is left to the operator.
MIGRATION_TIMEOUT: Final = "15s"
_FLOAT: Final = "double precision"
_TYPES: Final = {
    "number": _FLOAT,
    "integer": "bigint",
    "boolean": "boolean",
    "string": "text",
    "bytes": "bytea",
}
#: Every table has these.
_SYSTEM_COLUMNS: Final = ("tableoid", "xmin", "cmin", "xmax", "cmax", "ctid")
_TRIAL_TIME: Final = datetime(2001, 2, 3, 4, 5, 6, 789_123, UTC)
_INTEGER_BITS: Final = {"smallint": 16, "integer": 32, "bigint": 64}
#: The values of `pg_type.typcategory` that accept each type. Text and JSON columns accept all types.
_CATEGORIES: Final = {
    _FLOAT: "N",
    "bigint": "N",
    "boolean": "B",
    "timestamptz": "D",
    "text": "DEGIRTUV",
    "bytea": "U",
    "jsonb": "ACEU",
}
_COLUMNS: Final = """
    SELECT attname AS name, format_type(atttypid, atttypmod) AS type, typcategory::text AS category,
        attgenerated <> '' AS is_generated,
        attnotnull AND NOT atthasdef AND attidentity = ''
            AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = attrelid AND NOT tgisinternal) AS required
    FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
    WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped"""


class Table:
    """A table that a sink writes.

    :param name: its quoted name
    """

    def __init__(self, name: str) -> None:
        self._name = name
        #: the statement that has timed out. It is not retried
        self._slow_statement = ""

    async def migrate(
        self, connection: Any, columns: Mapping[str, str], key: str, rows: Sequence[Mapping[str, Any]] = ()
    ) -> bool:
        """Create the table, or add and widen columns. Return whether anything has changed.

        A table that already fits requires no permission to change it.

        :param columns: the type of each column that the sink writes
        :param key: the columns of the primary key of a new table
        :param rows: rows that the integer columns must be wide enough for
        :raises ConfigError: with the statement to run, if a change is incompatible or fails
        """
        async with connection.transaction():
            # Sinks that start together would otherwise create the same table.
            await connection.execute("SELECT pg_advisory_xact_lock(hashtext('meshfold'))")
            existing = {column["name"]: column for column in await connection.fetch(_COLUMNS, self._name)}
            changes = [f"{quoted(name)} {kind}" for name, kind in columns.items() if name not in existing]
            if not existing:
                await self._run(
                    connection, f"CREATE TABLE {self._name} ({', '.join(changes)}, PRIMARY KEY ({key}))"
                )
                return True
            changes = [f"ADD {column}" for column in changes]
            for name, column in existing.items():
                if name not in columns:
                    if column["required"]:
                        raise self.unwritten_column(name)
                elif wider := await self._wider_type(connection, column, columns[name], rows):
                    changes.append(f"ALTER {quoted(name)} TYPE {wider}")
            if changes:
                await self._run(connection, f"ALTER TABLE {self._name} {', '.join(changes)}")
            return bool(changes)

    async def column_names(self, connection: Any) -> set[str]:
        """Return the names of the columns, which are none if the table does not exist."""
        return {column["name"] for column in await connection.fetch(_COLUMNS, self._name)}

    async def names_without_times(self, connection: Any) -> set[str]:
        """Return the names of the columns to which no time can be written."""
        columns = await connection.fetch(_COLUMNS, self._name)
        return {column["name"] for column in columns if column["is_generated"] or column["category"] != "D"}

    async def require_exact_times(self, connection: Any, name: str) -> None:
        """Raise `ConfigError` unless a row can be found again by the time that was written to a column."""
        for column in await connection.fetch(_COLUMNS, self._name):
            if column["name"] != name:
                continue
            kind = column["type"]
            with contextlib.suppress(asyncpg.DataError, asyncpg.SyntaxOrAccessError):
                query = f"SELECT $1::text::{kind} = $2 AND $1::text::{kind} = $1::text::timestamptz"
                if await connection.fetchval(query, _TRIAL_TIME.isoformat(), _TRIAL_TIME):
                    return
            has_no_zone = kind.endswith("without time zone")
            using = f"{quoted(name)} AT TIME ZONE 'UTC'" if has_no_zone else f"{quoted(name)}::timestamptz"
            raise ConfigError(
                f"the column {name} has the type {kind}, which changes the times that identify its rows",
                fix=f"run: ALTER TABLE {self._name} ALTER {quoted(name)} TYPE timestamptz USING {using}",
                item="table",
            )

    def unwritten_column(self, name: str) -> ConfigError:
        """Return the error for a NOT NULL column that the route has no field for."""
        return ConfigError(
            f"the column {name} requires a value, but the route has no such field",
            fix=f"run: ALTER TABLE {self._name} ALTER {quoted(name)} DROP NOT NULL",
            item="table",
        )

    async def _wider_type(
        self, connection: Any, column: Any, wanted: str, rows: Sequence[Mapping[str, Any]]
    ) -> str | None:
        name = quoted(column["name"])
        actual = column["type"]
        wanted = wanted.partition(" NOT NULL")[0]
        if wanted == _FLOAT and actual in _INTEGER_BITS:
            inexact = f"SELECT EXISTS (SELECT FROM {self._name} WHERE abs({name}::numeric) > {2**53})"
            return "numeric" if await connection.fetchval(inexact) else _FLOAT
        if wanted == _FLOAT and actual.endswith(",0)"):
            return "numeric"  # It would round each value to an integer.
        if wanted == "bigint" and actual in ("smallint", "integer"):
            limit = 2 ** (_INTEGER_BITS[actual] - 1)
            return None if all(-limit <= (row.get(column["name"]) or 0) < limit for row in rows) else wanted
        if actual in ("json", "jsonb") or column["category"] in "S" + _CATEGORIES[wanted]:
            return None
        using = f"to_jsonb({name})" if wanted == "jsonb" else f"{name}::text::{wanted}"
        if actual == "boolean" and wanted in (_FLOAT, "bigint"):
            using = f"{name}::integer"
        raise ConfigError(
            f"the column {column['name']} has the type {actual}, but the route needs {wanted}",
            fix="use another table, or run: "
            f"ALTER TABLE {self._name} ALTER {name} TYPE {wanted} USING {using}",
            item="table",
        )

    async def _run(self, connection: Any, statement: str) -> None:
        reason = f"it takes more than {MIGRATION_TIMEOUT}"
        if statement != self._slow_statement:
            try:
                await connection.execute(f"SET LOCAL statement_timeout = '{MIGRATION_TIMEOUT}'")
                await connection.execute(statement)
            except asyncpg.QueryCanceledError:
                self._slow_statement = statement
            except asyncpg.PostgresError as error:
                reason = str(error)
            else:
                return
        raise ConfigError(
            f"cannot migrate {self._name}: {reason:.150}", fix=f"run: {statement}", item="table"
        )


def quoted(name: str) -> str:
    """Return an SQL identifier. Raises `ConfigError` if PostgreSQL would truncate or reject it."""
    if not 0 < len(name.encode()) <= NAME_BYTES_MAX or not name.isprintable():
        raise ConfigError(
            f"{name!r:.100} cannot be the name of a table or a column",
            fix=f"rename it, with 1 to {NAME_BYTES_MAX} bytes of printable text",
            item="table",
        )
    return '"' + name.replace('"', '""') + '"'


def column_names_of(fields: Collection[str]) -> dict[str, str]:
    """Return the column of each field. The name of a system column gets underscores at its end."""
    names = {name: name for name in fields}
    for name in names.keys() & _SYSTEM_COLUMNS:
        while names[name] in fields:
            names[name] += "_"
    return names


def column_type(shape: dict[str, Any], root: dict[str, Any]) -> str:
    """Return the SQL type for the shape of a field."""
    members = choices(shape, root)
    kinds = {str(member.get("type")) for member in members}
    if members and all(member.get("format") == "date-time" for member in members):
        return "timestamptz"
    if kinds == {"integer", "number"}:
        return _TYPES["number"]
    return _TYPES.get(kinds.pop(), "jsonb") if len(kinds) == 1 else "jsonb"
