"""Compares the rows in PostgreSQL with DuckDB's, given the readings that the rehearsal has destroyed."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import duckdb

from examples.applications.fleet import batch

VIEWS = """
CREATE VIEW priced AS
    SELECT station, second, litres * cents AS cost FROM readings ASOF JOIN tariffs ON second >= since;
CREATE VIEW costs AS
    SELECT second // 5 * 5 + 5 AS ends, station, round(sum(cost), 2)
    FROM priced GROUP BY 1, 2 HAVING ends <= (SELECT max(second) FROM readings);
CREATE VIEW revenue AS
    SELECT second // 10 * 10 + 10 AS ends, round(sum(cost), 2)
    FROM priced GROUP BY 1 HAVING ends <= (SELECT max(second) FROM readings);
"""
COLUMNS = batch.COLUMNS | {"costs": f"key, {batch.COLUMNS['totals']}", "revenue": batch.COLUMNS["totals"]}
#: The seconds of readings that a row depends on. An alarm compares a roll-up with the previous one.
WIDTHS_S = {"rollups": 5, "costs": 5, "alarms": 10, "totals": 10, "revenue": 10}
#: The tables whose rows combine all stations. In the others, the second column is the station.
SHARED = ("totals", "revenue")

Row = tuple[Any, ...]


class LostReadings(NamedTuple):
    """A gap: the seconds whose readings a station has measured, but which are lost or have expired."""

    station: str
    seconds: range
    #: the tables that lack them
    tables: tuple[str, ...] = tuple(COLUMNS)

    def overlaps(self, table: str, row: Row) -> bool:
        is_in_range = self.seconds.start < row[0] < self.seconds.stop + WIDTHS_S[table]
        return is_in_range and table in self.tables and (table in SHARED or row[1] == self.station)


def expected_rows(measured: list[Path], tariffs: Mapping[int, int]) -> batch.Tables:
    """Return the batch answer, for tariffs by the second from which they apply."""
    with duckdb.connect() as database:
        database.read_csv([str(file) for file in measured], filename=True).create_view("files")
        database.execute("CREATE TABLE tariffs (since BIGINT, cents INT)")
        database.executemany("INSERT INTO tariffs VALUES (?, ?)", list(tariffs.items()))
        database.execute(batch.VIEWS + VIEWS)
        return {table: sorted(database.table(table).fetchall()) for table in COLUMNS}


def stored_rows(url: str, table: str) -> tuple[list[Row], list[Row]]:
    """Return the final rows without `state_partial`, and those with it."""
    rows = batch.query(
        f"""SELECT round(extract(epoch FROM time))::bigint, {COLUMNS[table]},
        to_jsonb(t) @> '{{"state_partial": true}}'
        FROM {table} t WHERE NOT to_jsonb(t) @> '{{"provisional": true}}' ORDER BY 1, 2""",
        url,
    )
    return [row[:-1] for row in rows if not row[-1]], [row[:-1] for row in rows if row[-1]]


def differences(
    table: str, expected: list[Row], unmarked: list[Row], marked: list[Row], gaps: Sequence[LostReadings]
) -> Iterator[tuple[str, list[Row]]]:
    """Yield each kind of error that a table has, with its rows."""

    def key(row: Row) -> Row:
        return row[: 1 if table in SHARED else 2]

    def is_complete(row: Row) -> bool:
        return not any(gap.overlaps(table, row) for gap in gaps)

    counts = Counter(map(key, unmarked + marked))
    errors = {
        "wrong and not marked": sorted(set(unmarked) - set(expected)),
        "marked without a gap": list(filter(is_complete, marked)),
        "missing": [
            row for row in expected if not counts[key(row)] and (table in SHARED or is_complete(row))
        ],
        "repeated": [row for row in unmarked + marked if counts[key(row)] > 1],
    }
    return ((error, rows) for error, rows in errors.items() if rows)
