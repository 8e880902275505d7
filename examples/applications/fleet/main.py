"""Pumping stations with one gateway file, a fleet total that is corrected after an outage, an alarm, a
setpoint and a page. Needs: PostgreSQL, `duckdb`, `river`, and the extras `server`, `modbus`, `postgres` and
`web`.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from batch import batch_answer, final_rows, query
from devices import Loggers
from programs import Programs
from servers import start_database

#: The port at which each station reaches the broker. That of station-2 belongs to uplink.py.
STATIONS = {"station-1": 4301, "station-2": 4302, "station-3": 4301}
WAIT_S = 180


def wait_for(what: str, condition: Callable[[], Any], meanwhile: Callable[[], object] = int) -> Any:
    deadline = time.monotonic() + WAIT_S
    while not (found := condition()):
        if time.monotonic() > deadline:
            sys.exit(f"gave up waiting for {what}")
        meanwhile()
        time.sleep(0.5)
    return found


def start_centre(programs: Programs) -> None:
    programs.start_mesh("water", 4301, "rules.toml")
    for name in ("centre-1", "centre-2"):
        start_node(programs, name, "--app", "centre:app")
    start_node(programs, "recorder", "--app", "recorder.toml")


def start_node(programs: Programs, name: str, *options: object) -> None:
    token = programs.folder / f"{name}.token"
    programs.run("meshfold", "node", "invite", name, "--out", token, site="water")
    state = programs.folder / name / "state"
    programs.start(name, "meshfold", "node", "run", "--state-dir", state, "--token-file", token, *options)


def start_stations(programs: Programs, loggers: Loggers) -> None:
    programs.start("pumps", sys.executable, "devices.py", port=5020)
    programs.start("uplink", sys.executable, "uplink.py", port=4302)
    for name, port in STATIONS.items():
        settings = shutil.copy("station.toml", programs.folder / name)
        url = f"nats://127.0.0.1:{port}"
        start_node(programs, name, "--app", "gateway", "--config", settings, "--nats", url)
    loggers.start()
    wait_for("the stations", lambda: len(query("SELECT FROM rollups")) == len(STATIONS))


def show_an_outage(programs: Programs, loggers: Loggers) -> None:
    def total(where: str) -> tuple[Any, ...]:
        sql = f"SELECT time, value FROM totals WHERE {where} ORDER BY time LIMIT 1"
        return wait_for("a total", lambda: query(sql), loggers.write_until_now)[0]

    total("NOT provisional")
    programs.stop("uplink")
    print("station-2 is offline")
    at, litres = total(f"provisional AND time > to_timestamp({time.time()})")
    print(f"total at {at:%X} UTC: {litres:,.0f} litres, provisional")
    programs.start("uplink", sys.executable, "uplink.py", port=4302)
    print("station-2 is online")
    at, litres = total(f"NOT provisional AND time = '{at}'")
    print(f"total at {at:%X} UTC: {litres:,.0f} litres, final")


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--keep-running", action="store_true", help="compare the rows only after Ctrl-C")
options = parser.parse_args()
os.chdir(Path(__file__).parent)
sys.stdout.reconfigure(line_buffering=True)
for number in (signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, signal.default_int_handler)
folder = tempfile.TemporaryDirectory(prefix="fleet-")
with folder, Programs(Path(folder.name)) as programs:
    print("starting; state and logs are in", folder.name)
    if not start_database(programs):
        sys.exit(1)
    loggers = Loggers([programs.folder / name for name in STATIONS])
    start_centre(programs)
    start_stations(programs, loggers)
    command = ("meshfold", "token", "create", "page", "--role", "dispatcher", "--json")
    print(f"page: http://127.0.0.1:8090/#{json.loads(programs.run(*command, site='water'))['token']}")
    show_an_outage(programs, loggers)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: setattr(options, "keep_running", False))
    while options.keep_running:
        loggers.write_until_now()
        time.sleep(0.5)
    answer = batch_answer(loggers.files)
    wait_for("the rows of the batch answer", lambda: final_rows() == answer)
    print(*(f"{len(rows)} {table}" for table, rows in answer.items()), sep=", ", end=": all as in DuckDB\n")
