"""The meters and the tables of a utility, and the comparison with DuckDB."""

import sys
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from batch import Batch, in_postgres, stored_rows
from programs import Programs

METERS: tuple[str, ...] = ("meter-1", "meter-2", "meter-3")
OCTOBER = "2025-10-01T00:00+02:00"
INTERVAL = timedelta(hours=4)
WAIT_S = 180


class Utility:
    def __init__(self, programs: Programs) -> None:
        self.programs = programs
        self.loggers = {meter: programs.folder / meter / "logger" / "power.csv" for meter in METERS}
        self.batch = Batch(self.loggers)
        self._next = dict.fromkeys(METERS, datetime.fromisoformat(OCTOBER).astimezone(UTC))
        for file in self.loggers.values():
            file.parent.mkdir(parents=True)
            file.write_text("at,wh\n")

    def start_meter(self, meter: str) -> None:
        file = Path("meter.toml").copy_into(self.programs.folder / meter)
        self.programs.start(meter, "meshfold", "network", "run", file, "--node", meter, site="power")

    def log(self, meter: str, *rows: tuple[object, int]) -> None:
        with self.loggers[meter].open("a") as file:
            file.write("".join(f"{at},{wh}\n" for at, wh in rows))

    def measure(self, until: str, *meters: str) -> None:
        """Log made-up readings."""
        for meter in meters:
            count = (datetime.fromisoformat(until) - self._next[meter]) // INTERVAL + 1
            times = [self._next[meter] + number * INTERVAL for number in range(count)]
            self.log(meter, *((at.isoformat(), 400 * int(meter[-1]) + at.hour * at.day) for at in times))
            self._next[meter] += count * INTERVAL

    def change_tables(self, sql: str) -> None:
        in_postgres(sql)
        self.batch.database.execute(sql)

    def command(self, line: str) -> str:
        return self.programs.run("meshfold", *line.split(), site="power")

    def check(self, step: str, *sql: str) -> None:
        """Tell DuckDB what else has happened, wait until PostgreSQL has its rows, and print the bills."""
        for statement in sql:
            self.batch.database.execute(statement)
        answer = self.batch.answer()
        deadline = time.monotonic() + WAIT_S
        while (rows := stored_rows()) != answer:
            if time.monotonic() > deadline:
                wrong = {table: sorted({*rows[table]} ^ {*answer[table]})[:8] for table in rows}
                sys.exit(f"{step}: these rows are only in PostgreSQL or only in DuckDB: {wrong}")
            time.sleep(0.5)
        print(f"{step}: {sum(map(len, rows.values()))} rows as in DuckDB")
        for month in sorted({bill[1] for bill in rows["bills"]}):
            bills = (row for row in rows["bills"] if row[1] == month)
            texts = (f"{key} {amount / 1e5:.2f}{' so far' * is_open}" for key, *_, amount, is_open in bills)
            print(f"  {month:%b}: {', '.join(texts)}")
