"""Two months of bills, with a dead meter, corrected readings and prices, a move, a closed month and an
erasure. Needs: PostgreSQL, `duckdb`, and the extras `server` and `postgres`.
"""

import contextlib
import json
import os
import signal
import sys
import tempfile
from pathlib import Path

from batch import in_postgres
from programs import Programs
from servers import start_database
from utility import METERS, Utility


def start(utility: Utility) -> None:
    in_postgres(
        "CREATE TABLE contracts (meter text, customer text, tariff text, valid_from timestamptz)",
        "CREATE TABLE prices (tariff text, cents int, valid_from timestamptz)",
    )
    since = "'2025-01-01 00:00:00+01'"
    for values in ("'meter-1', 'c1', 'home'", "'meter-2', 'c2', 'home'", "'meter-3', 'c3', 'shop'"):
        utility.change_tables(f"INSERT INTO contracts VALUES ({values}, {since})")
    utility.change_tables(f"INSERT INTO prices VALUES ('home', 30, {since}), ('shop', 25, {since})")
    utility.change_tables("INSERT INTO prices VALUES ('home', 34, '2025-10-20 00:00:00+02')")
    utility.programs.start_mesh("power", 4301, "rules.toml")
    command = ("meshfold", "node", "run", "--name", "billing", "--app", "billing:app", "--state-dir")
    utility.programs.start("billing", *command, utility.programs.folder / "power")
    for meter in METERS:
        utility.start_meter(meter)
    utility.check("the meters are online")
    for table in ("contracts", "prices"):
        utility.programs.run(
            "meshfold", "route", "latest", f"billing/tables/{table}", site="power", attempts=20
        )


def run_two_months(utility: Utility) -> None:
    utility.measure("2025-11-10T12:00Z", *METERS)
    utility.check("October, and November so far")

    utility.programs.stop("meter-3")
    utility.measure("2025-11-20T12:00Z", "meter-1", "meter-2")
    utility.check("meter-3 is dead", "INSERT INTO dead VALUES ('meter-3')")

    utility.log("meter-1", ("2025-10-26T02:00:00+00:00", 9000), ("2025-11-05T10:00:00+00:00", 7000))
    utility.check("two readings of meter-1 are corrected")

    utility.change_tables("UPDATE prices SET cents = 32 WHERE cents = 34")
    utility.check("a price is corrected")

    utility.command("consumer close bills --until 2025-11-01T00:00+01:00")
    utility.batch.database.execute("INSERT INTO closed FROM computed WHERE month < '2025-11-01'")
    utility.log("meter-1", ("2025-10-03T10:00:00+00:00", 5000))
    utility.check("October is closed, and one of its readings is corrected")
    for row in json.loads(utility.command("consumer differences bills --json"))["differences"]:
        difference = row["recomputed"]["millicents"] - row["stored"]["millicents"]
        print(f"  to book for {row['key']}: {difference / 1e5:.2f}")

    utility.change_tables("INSERT INTO contracts VALUES ('meter-2', 'c4', 'home', '2025-11-15 00:00:00+01')")
    utility.check("c4 has moved in at meter-2, five days ago")

    utility.measure("2025-12-01T12:00Z", "meter-1", "meter-2")
    utility.check("November ends")

    utility.measure("2025-12-01T12:00Z", "meter-3")
    utility.start_meter("meter-3")
    utility.check("meter-3 returns", "DELETE FROM dead")

    utility.command("route erase {meter}/power/wh --device meter-2 --until 2025-11-15T00:00+01:00 --yes")
    utility.check("c2 is erased", "INSERT INTO erased VALUES ('meter-2', '2025-11-15 00:00:00+01')")


os.chdir(Path(__file__).parent)
sys.stdout.reconfigure(line_buffering=True)
for number in (signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, signal.default_int_handler)
folder = tempfile.TemporaryDirectory(prefix="metering-")
with folder, Programs(Path(folder.name)) as programs, contextlib.suppress(KeyboardInterrupt):
    print("starting; state and logs are in", folder.name)
    if not start_database(programs):
        sys.exit(1)
    utility = Utility(programs)
    start(utility)
    run_two_months(utility)
