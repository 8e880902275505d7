"""A whole plant: a Modbus press, a gateway, an alarm that fails over, a database, a dashboard, a second site
and traces. Needs: the extras `server`, `modbus`, `postgres`, `web` and `otel`. It uses PostgreSQL and Jaeger
if it finds them.
"""

import contextlib
import os
import signal
import sys
import tempfile
from pathlib import Path

from programs import Programs
from servers import start_database, start_jaeger


def start_plant(programs: Programs) -> None:
    """Start the nodes from the directory of their mesh.
    On separate machines, each would join with a token.
    """
    programs.start("press", sys.executable, "-m", "meshfold.ops.demo.modbus_press", 5020, port=5020)
    for name in ("gateway", "recorder"):
        command = ("meshfold", "network", "run", f"{name}.toml", "--node", name)
        programs.start(name, *command, site="plant")
    for name in ("alarm-1", "alarm-2"):
        programs.start(name, sys.executable, "alarm.py", name, site="plant")


def link_the_sites(programs: Programs) -> None:
    token = programs.folder / "link.token"
    programs.run("meshfold", "link", "invite", "plants", "--out", token, site="office")
    programs.run("meshfold", "link", "join", "--token-file", token, site="plant")
    for site in ("office", "plant"):
        programs.start(f"{site}-link", "meshfold", "link", "run", site=site)


os.chdir(Path(__file__).parent)
for number in (signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, signal.default_int_handler)
folder = tempfile.TemporaryDirectory(prefix="plant-")
with folder, Programs(Path(folder.name)) as programs, contextlib.suppress(KeyboardInterrupt):
    print("starting; state and logs are in", folder.name, flush=True)
    start_jaeger(programs)
    start_database(programs)
    programs.start_mesh("plant", 4301, "plant-rules.toml")
    programs.start_mesh("office", 4302, "office-rules.toml")
    start_plant(programs)
    link_the_sites(programs)
    programs.wait_for_port("recorder", 8090)
    print("dashboard: http://127.0.0.1:8090")
    print(*(f"{name} is process {programs.pid(name)}" for name in ("alarm-1", "alarm-2")), sep="\n")
    print("the plant runs until Ctrl-C", flush=True)
    programs.start("office", sys.executable, "office.py", site="office", to_terminal=True)
    programs.watch()
