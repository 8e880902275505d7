"""The batch answer, which DuckDB computes from the files of the loggers, and the rows in PostgreSQL."""

import asyncio
from pathlib import Path
from typing import Any

import asyncpg
import duckdb

DATABASE = "postgresql://plant@127.0.0.1:5433/postgres"
#: A window is complete once there is a reading after it.
VIEWS = """
CREATE VIEW readings AS SELECT parse_path(filename)[-3] AS station, "at" AS second, litres FROM files;
CREATE VIEW rollups AS
    SELECT second // 5 * 5 + 5 AS ends, station, round(sum(litres), 2), min(litres) AS lowest
    FROM readings GROUP BY 1, 2 HAVING ends <= (SELECT max(second) FROM readings);
CREATE VIEW totals AS
    SELECT second // 10 * 10 + 10 AS ends, round(sum(litres), 2)
    FROM readings GROUP BY 1 HAVING ends <= (SELECT max(second) FROM readings);
CREATE VIEW alarms AS
    SELECT ends, station, lowest < 50 AS is_low FROM rollups
    QUALIFY is_low IS DISTINCT FROM lag(is_low) OVER (PARTITION BY station ORDER BY ends);
"""
#: The same columns in PostgreSQL, after the end of the window. The name of a linked site follows a slash.
COLUMNS = {
    "rollups": "split_part(device, '/', 1), round(litres::numeric, 2)::float, lowest",
    "totals": "round(value::numeric, 2)::float",
    "alarms": "split_part(key, '/', 1), value",
}

Tables = dict[str, list[tuple[Any, ...]]]


def batch_answer(files: list[Path]) -> Tables:
    with duckdb.connect() as database:
        database.read_csv([str(file) for file in files], filename=True).create_view("files")
        database.execute(VIEWS)
        return {table: sorted(database.table(table).fetchall()) for table in COLUMNS}


def query(sql: str, url: str = DATABASE) -> list[tuple[Any, ...]]:
    """Return the rows of a query, or none if the sink has not created their table yet."""

    async def fetch() -> list[tuple[Any, ...]]:
        connection = await asyncpg.connect(url, ssl=False)
        try:
            return [tuple(row) for row in await connection.fetch(sql)]
        except asyncpg.UndefinedTableError, asyncpg.UndefinedColumnError:
            return []
        finally:
            await connection.close()

    return asyncio.run(fetch())


def final_rows(url: str = DATABASE) -> Tables:
    """Return the rows that are neither provisional nor from partial state."""
    is_final = """NOT (to_jsonb(t) @> '{"provisional": true}' OR to_jsonb(t) @> '{"state_partial": true}')"""
    ends = "round(extract(epoch FROM time))::bigint"
    return {
        table: sorted(query(f"SELECT {ends}, {columns} FROM {table} t WHERE {is_final}", url))
        for table, columns in COLUMNS.items()
    }
