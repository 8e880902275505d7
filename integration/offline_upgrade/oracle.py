"""Compares what an upgraded mesh has stored with DuckDB's results for the readings that the apps recorded."""

import io
from collections.abc import Mapping
from typing import Any

import duckdb
import pyarrow.csv

from integration.offline_upgrade.apps import WINDOW_S

WINDOW_NS = WINDOW_S * 10**9
_RECORDED = "SELECT f0 AS device, f1 AS time_ns, f2 AS value FROM {}"
_WINDOWS = f"""
    SELECT device, (time_ns // {WINDOW_NS} + 1) * {WINDOW_NS} AS end_ns, sum(value) FROM measured
    GROUP BY ALL HAVING end_ns <= {{until_ns}}"""


class Oracle:
    """Knows the readings before a time, which must be the end of a window.

    :param measured: the lines of the files `measured-*`
    """

    def __init__(self, measured: str, until_ns: int) -> None:
        self._database = duckdb.connect()
        self._until_ns = until_ns
        self._database.execute(f"CREATE TABLE measured AS {_RECORDED.format(self._load(measured))}")
        self._readings = f"SELECT * FROM measured WHERE time_ns < {until_ns}"

    def _load(self, text: str, *, has_header: bool = False) -> str:
        options = pyarrow.csv.ReadOptions(autogenerate_column_names=not has_header)
        complete_lines = text[: text.rindex("\n") + 1].encode()
        self._database.register("loaded", pyarrow.csv.read_csv(io.BytesIO(complete_lines), options))
        return "loaded"

    def _differences(self, expected: str, actual: str) -> Mapping[str, list[Any]]:
        assert self._database.execute(expected).fetchone(), "the oracle expects nothing"
        queries = {"missing": (expected, actual), "unexpected": (actual, expected)}
        found = {
            kind: self._database.execute(f"({one}) EXCEPT ALL ({other}) ORDER BY ALL").fetchall()
            for kind, (one, other) in queries.items()
        }
        return {f"{len(rows)} {kind}": rows[:10] for kind, rows in found.items() if rows}

    def check_readings(self, exported: str) -> Mapping[str, list[Any]]:
        """Return the differences of an export of the readings, as CSV."""
        table = self._load(exported, has_header=True)
        actual = f"SELECT device, epoch_ns(time) AS at_ns, value FROM {table} WHERE at_ns < {self._until_ns}"
        return self._differences(self._readings, actual)

    def check_totals(self, exported: str) -> Mapping[str, list[Any]]:
        """Return the differences of an export of the totals, as CSV. A tainted row counts as missing."""
        table = self._load(exported, has_header=True)
        actual = f"""
            SELECT device, epoch_ns(window_end) AS end_ns, value FROM {table}
            WHERE end_ns <= {self._until_ns} AND NOT state_partial AND NOT provisional"""
        return self._differences(_WINDOWS.format(until_ns=self._until_ns), actual)

    def check_handled(self, handled: str) -> Mapping[str, list[Any]]:
        """Return the differences of the file `handled`. A handler may repeat an event."""
        actual = f"SELECT DISTINCT * FROM ({_RECORDED.format(self._load(handled))})"
        return self._differences(self._readings, f"{actual} WHERE time_ns < {self._until_ns}")
