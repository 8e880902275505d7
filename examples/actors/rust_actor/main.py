"""Count load cycles in a gateway with an actor in Rust, whose state survives when the gateway is killed.

Needs: Rust, and `pip install ./package`.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from fatigue import Cycle

import meshfold as mf
from meshfold.mesh import LocalMesh

GATEWAY = Path(__file__).with_name("gateway.toml")
#: The loads of each run, and the number of cycles that they complete.
RUNS = [([-2, 1, -3, 5, -1, 3], 2), ([-4, 4, -2, 6], 4)]
cycles = mf.route("crane/boom/cycles", Cycle, retention="7d")

with (
    tempfile.TemporaryDirectory() as state,
    tempfile.TemporaryDirectory() as logs,
    LocalMesh(state) as mesh,
    mesh.node("hub") as hub,
):
    command = [sys.executable, "-m", "meshfold", "network", "run", GATEWAY, "--node", "crane"]
    command += ["--state-dir", state, "--var", f"logs={logs}"]
    results = hub.stream(cycles, since="first").blocking(timeout=120)
    for loads, completed in RUNS:
        print("the gateway starts, and reads", loads)
        with Path(logs, "gauge.log").open("a") as log:
            print(*loads, sep="\n", file=log)
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as gateway:
            try:
                for _ in range(completed):
                    print(next(results).value)
            finally:
                gateway.kill()
        print("the gateway is killed")
