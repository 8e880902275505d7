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


def start_site(programs: Programs, site: str, port: int) -> None:
    """Create a mesh with a NATS server and a voter, and apply its rules."""
    folder = programs.folder / site
    url = f"nats://127.0.0.1:{port}"
    key = programs.folder / f"{site}.key"
    programs.run("meshfold", "init", "--mesh", site, "--dir", folder, "--nats", url, "--key-file", key)
    config = folder / "nats-server.conf"
    programs.start(f"{site}-nats", "nats-server", "-c", config, "-a", "127.0.0.1", "-p", port, port=port)
    programs.start(f"{site}-hub", "meshfold", "node", "run", "--dir", folder)
    programs.run("meshfold", "apply", f"{site}-rules.toml", site=site, attempts=10)


def start_plant(programs: Programs) -> None:
    """Start the nodes from the directory of their mesh.
    On separate machines, each would join with a token.
    """
    programs.start("press", sys.executable, "-m", "meshfold.ops.demo.modbus_press", 5020, port=5020)
    for name in ("gateway", "recorder"):
        command = ("meshfold", "network", "run", f"{name}.toml", "--node", name, "--config", "allowed.toml")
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
    start_site(programs, "plant", 4301)
    start_site(programs, "office", 4302)
    start_plant(programs)
    link_the_sites(programs)
    programs.wait_for_port("recorder", 8090)
    print("dashboard: http://127.0.0.1:8090")
    print(*(f"{name} is process {programs.pid(name)}" for name in ("alarm-1", "alarm-2")), sep="\n")
    print("the plant runs until Ctrl-C", flush=True)
    programs.start("office", sys.executable, "office.py", site="office", to_terminal=True)
    programs.watch()
