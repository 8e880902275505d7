"""The batch answer, which DuckDB computes from the files of the loggers, and the rows in PostgreSQL."""

import asyncio
from pathlib import Path
from typing import Any

import asyncpg
import duckdb

DATABASE = "postgresql://plant@127.0.0.1:5433/postgres"
#: A later row of a logger corrects an earlier one. A window is final once its meters have a later reading.
VIEWS = """
SET TimeZone = 'Europe/Berlin';
CREATE TABLE logged (line INT, meter TEXT, t TIMESTAMPTZ, wh INT);
CREATE TABLE contracts (meter TEXT, customer TEXT, tariff TEXT, valid_from TIMESTAMPTZ);
CREATE TABLE prices (tariff TEXT, cents INT, valid_from TIMESTAMPTZ);
CREATE TABLE erased (meter TEXT, until TIMESTAMPTZ);
CREATE VIEW readings AS
    SELECT meter, t, arg_max(wh, line) AS wh, max(t) OVER (PARTITION BY meter)::TIMESTAMP AS newest
    FROM logged l WHERE NOT EXISTS (FROM erased e WHERE e.meter = l.meter AND t < until) GROUP BY meter, t;
CREATE VIEW computed AS
    SELECT customer, date_trunc('month', t::TIMESTAMP) AS month, sum(wh), sum(wh * cents),
        min(newest) < month + INTERVAL 1 MONTH
    FROM readings r
    ASOF JOIN contracts c ON r.meter = c.meter AND t >= c.valid_from
    ASOF JOIN prices p ON c.tariff = p.tariff AND t >= p.valid_from
    GROUP BY customer, month;
CREATE TABLE closed AS FROM computed;
CREATE VIEW bills AS FROM closed UNION ALL FROM computed WHERE month NOT IN (SELECT month FROM closed);
CREATE VIEW shifts AS
    SELECT meter, time_bucket(INTERVAL 8 HOUR, t::TIMESTAMP, TIMESTAMP '2025-01-01 06:00') AS shift, sum(wh),
        max(newest) < shift + INTERVAL 8 HOUR
    FROM readings GROUP BY meter, shift;
CREATE TABLE dead (meter TEXT);
CREATE VIEW silent AS SELECT DISTINCT meter, meter IN (FROM dead) FROM contracts;
"""
_START = "window_start AT TIME ZONE 'Europe/Berlin'"
_UNTAINTED = """NOT to_jsonb(t) @> '{"state_partial": true}'"""
#: The same columns in PostgreSQL. A tainted row is left out, and so is a difference.
ROWS = {
    "bills": f"SELECT key, {_START}, wh, millicents, provisional FROM bills t WHERE {_UNTAINTED}",
    "shifts": f"SELECT device, {_START}, value, provisional FROM shifts t WHERE {_UNTAINTED}",
    "silent": "SELECT DISTINCT ON (device) device, value FROM silent ORDER BY device, time DESC",
}

type Row = tuple[Any, ...]


def in_postgres(*statements: str) -> list[list[Row]]:
    """Return the rows of each statement, or none if a sink has not created their table yet."""

    async def fetch(connection: asyncpg.Connection, sql: str) -> list[Row]:
        try:
            return sorted(map(tuple, await connection.fetch(sql)))
        except asyncpg.UndefinedTableError, asyncpg.UndefinedColumnError:
            return []

    async def fetch_all() -> list[list[Row]]:
        connection = await asyncpg.connect(DATABASE, ssl=False)
        try:
            return [await fetch(connection, sql) for sql in statements]
        finally:
            await connection.close()

    return asyncio.run(fetch_all())


def stored_rows() -> dict[str, list[Row]]:
    return dict(zip(ROWS, in_postgres(*ROWS.values()), strict=True))


class Batch:
    def __init__(self, loggers: dict[str, Path]) -> None:
        self._loggers = loggers
        self.database = duckdb.connect(config={"threads": 1})
        self.database.execute(VIEWS)

    def answer(self) -> dict[str, list[Row]]:
        self.database.execute("DELETE FROM logged")
        for meter, file in self._loggers.items():
            insert = "INSERT INTO logged SELECT row_number() OVER (), ?, * FROM read_csv(?)"
            self.database.execute(insert, [meter, str(file)])
        return {table: sorted(self.database.table(table).fetchall()) for table in ROWS}
