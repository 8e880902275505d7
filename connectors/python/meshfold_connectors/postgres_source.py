"""A source that polls a query of PostgreSQL, and returns its result as a table."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from itertools import batched
from typing import Any, ClassVar, Final

from meshfold_connectors.decoder import MessageDecoder
from meshfold_connectors.postgres_server import PostgresServer
from meshfold_connectors.postgres_table import quoted
from meshfold_connectors.tls import Tls
from meshfold_core.durations import Duration, positive_ns
from meshfold_core.errors import ConfigError
from meshfold_core.operators.message_fields import conversion_shape
from meshfold_core.ports.connectors import Reading, Readings, Secret, Setup

__all__ = ("PostgresSource",)

#: The highest `rows_max`, and the size of all keys and values of a result.
ROWS_MAX: Final = 1_000_000
RESULT_BYTES_MAX: Final = 64 << 20
#: The rows that are decoded between two turns of the event loop.
DECODED_ROWS: Final = 1024
#: Seconds that the client waits longer than the server, whose error says more.
MARGIN_S: Final = 2.0
#: The connection is closed between polls that are further apart, because firewalls drop idle ones silently.
IDLE_S: Final = 60.0

#: A key, a time in µs, and a value in JSON.
type _Row = tuple[str | None, int | None, str | None]


class PostgresSource:
    """A source that polls a query of PostgreSQL, and keeps a route equal to its result, for `lookup_join`.

    The node publishes only the rows that differ from the route, and null for a key that has no row any more.
    So the route needs a schema that allows null, and `latest=True` besides its `retention`. See
    `docs/reference/connectors.md` for the rules.

    The columns besides the key and the time are the fields of the value. If the route has no records, there
    must be only one. The query runs in a read-only transaction. Requires the `postgres` extra.

    >>> from meshfold.connectors import PostgresSource
    >>> query = "SELECT tariff, valid_from, cents FROM prices"
    >>> url = "postgresql://plant@db.local/erp"
    >>> PostgresSource(url, query=query, key_column="tariff", time_column="valid_from").reaches
    [Reach(effect='connect', target='db.local:5432')]

    :param url, password, tls, insecure: as for `Postgres`
    :param query: one `SELECT`, without parameters
    :param key_column: the column with the key of each row
    :param time_column: a column of the type `timestamptz`, from which a row is valid. A key can then have
        several rows. By default, a row is valid from the poll that has found it
    :param every: the polling interval
    :param rows_max: the most rows that the query may return. With more, the poll fails and publishes nothing
    :param timeout: the time for one query
    :raises ConfigError: if an argument is invalid
    :raises WiringError: if a duration is invalid
    """

    #: A query can read all that its user can, so it belongs to the machine, like the path of a URL.
    connection_settings = ("url", "password", "tls", "insecure", "query")
    example_connection: ClassVar[Mapping[str, object]] = {
        "url": "postgresql://example@NAME/example",
        "query": "SELECT * FROM example",
    }
    is_table = True
    replays = True

    def __init__(
        self,
        url: str,
        *,
        query: str,
        key_column: str,
        time_column: str | None = None,
        every: Duration = "1m",
        rows_max: int = 100_000,
        timeout: Duration = "30s",
        password: Secret | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
    ) -> None:
        self._server = PostgresServer(url, password, tls, insecure=insecure)
        self.reaches = self._server.reaches
        if type(rows_max) is not int or not 1 <= rows_max <= ROWS_MAX:
            raise ConfigError(f"rows_max cannot be {rows_max!r}", fix=f"use 1 to {ROWS_MAX}", item="rows_max")
        # It may end with a comment.
        self._result = f"({query.rstrip().removesuffix(';')}\n) AS result"
        self._key = key_column
        self._time = time_column
        self._every_s = positive_ns(every, "every") / 1e9
        self._timeout_s = positive_ns(timeout, "timeout") / 1e9
        self._rows_max = rows_max
        self._decoder = MessageDecoder(None)
        self._connection: Any = None

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._setup = setup
        self._decoder.bind(setup)
        shape = conversion_shape(setup.route.schema)
        shape = shape.get("nullable", shape) if isinstance(shape, dict) else shape
        self._has_records = shape == "any" or (isinstance(shape, dict) and "array" not in shape)
        self._rows: list[_Row] | None = None
        self._due_s = time.monotonic()
        self._connection = await self._server.connect(setup)

    async def read(self) -> Readings:
        """Return all rows, once they differ from those of the last call."""
        rows = self._rows
        while rows is None or rows == self._rows:
            await asyncio.sleep(self._due_s - time.monotonic())
            self._due_s = time.monotonic() + self._every_s
            rows = await self._poll()
        self._rows = rows
        readings: list[Reading] = []
        for some in batched(rows, DECODED_ROWS, strict=False):
            for row in some:
                readings += self._decode(*row)
            await asyncio.sleep(0)
        return Readings(readings)

    def _decode(self, key: str | None, time_us: int | None, value: str | None) -> list[Reading]:
        payload = (value or "").encode()
        time_ns = None if time_us is None else time_us * 1000
        if self._time is not None and time_ns is None:
            reason = f"its column {self._time} is null or infinite"
            return [Reading(key=key, quality="refused", reason=reason, raw=payload)]
        readings = self._decoder.decode(payload, "", key)
        for reading in readings:
            reading.key = key
            reading.time = time_ns
        return readings

    async def _poll(self) -> list[_Row]:
        async with asyncio.timeout(self._timeout_s + MARGIN_S):
            if self._connection.is_closed():
                self._connection = await self._server.connect(self._setup)
            connection = self._connection
            # After an error, the node closes the connection.
            timeout_ms = min(max(1, round(self._timeout_s * 1000)), 2**31 - 1)
            await connection.execute(f"BEGIN READ ONLY; SET LOCAL statement_timeout = {timeout_ms}")
            described = await connection.prepare(f"SELECT * FROM {self._result}", name="")
            columns = [(column.name, column.type.name) for column in described.get_attributes()]
            rows: list[_Row] = list(map(tuple, await connection.fetch(self._statement(columns))))
            await connection.execute("ROLLBACK")
            if self._every_s > IDLE_S:
                await connection.close()
        if len(rows) > self._rows_max:
            what = f"the query returns more than {self._rows_max} rows"
            raise ConfigError(what, fix="select fewer rows, or raise rows_max", item="rows_max")
        if rows and rows[-1][2] is None:
            what = f"the result of the query has more than {RESULT_BYTES_MAX >> 20} MiB"
            raise ConfigError(what, fix="select fewer rows or columns", item="query")
        return rows

    def _statement(self, columns: Sequence[tuple[str, str]]) -> str:
        """Return the query for each `_Row`. Beyond the limit of the result, the server sends nulls."""
        fields = self._fields(columns)
        value = f"coalesce(to_json(result.{fields[0]})::text, 'null')"
        if self._has_records:
            selected = ", ".join(f"result.{name}" for name in fields)
            value = f"(SELECT row_to_json(fields.*)::text FROM (SELECT {selected}) AS fields)"
        time_us = "NULL::bigint"
        if self._time is not None:
            column = f"result.{quoted(self._time)}"
            time_us = f"CASE WHEN isfinite({column}) THEN (extract(epoch FROM {column}) * 1e6)::bigint END"
        return f"""
            SELECT CASE WHEN fits THEN key END, time, CASE WHEN fits THEN value END FROM (
                SELECT *, sum(octet_length(value) + coalesce(octet_length(key), 0))
                    OVER (ROWS UNBOUNDED PRECEDING) <= {RESULT_BYTES_MAX} AS fits
                FROM (
                    SELECT result.{quoted(self._key)}::text AS key, {time_us} AS time, {value} AS value
                    FROM {self._result} LIMIT {self._rows_max + 1}
                ) AS limited
            ) AS measured"""

    def _fields(self, columns: Sequence[tuple[str, str]]) -> list[str]:
        """Return the quoted columns of the value. Raises `ConfigError` unless the columns fit."""
        types = dict(columns)
        listed = f"{', '.join(name for name, _ in columns):.300}"
        if len(types) < len(columns):
            raise ConfigError(f"two columns have the same name: {listed}", fix="use AS", item="query")
        for setting, name in (("key_column", self._key), ("time_column", self._time)):
            if name is not None and name not in types:
                raise ConfigError(f"the query has no column {name}", fix=f"use one of {listed}", item=setting)
        if self._time is not None and types[self._time] != "timestamptz":
            raise ConfigError(
                f"the column {self._time} has the type {types[self._time]}, which has no time zone",
                fix=f"select {self._time}::timestamp AT TIME ZONE 'YOUR/ZONE' AS {self._time}",
                item="time_column",
            )
        fields = [quoted(name) for name in types if name not in (self._key, self._time)]
        if not fields or (len(fields) > 1 and not self._has_records):
            raise ConfigError(
                f"the query has {len(fields)} columns for the value: {listed}",
                fix="besides the key and the time, select one column, or one for each field of a record",
                item="query",
            )
        return fields

    async def ack(self) -> None:
        """Do nothing: the database keeps its rows."""

    async def close(self) -> None:
        """See `Source.close`."""
        if self._connection is not None:
            self._connection.terminate()
        self._connection = None
