"""Runs both meshes on this machine. Started by run.sh."""

import signal
import sys
import time
from pathlib import Path

from meshfold.mesh import LocalMesh

folder = Path(sys.argv[1])
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with (
    LocalMesh(folder / "ship", name="ship") as ship,
    LocalMesh(folder / "harbour", name="harbour") as harbour,
    ship.node("hub"),
    harbour.node("hub"),
):
    (folder / "ready").touch()
    while True:
        time.sleep(1)
