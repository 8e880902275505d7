"""A station of the fleet's rehearsal: its gateway, its connection, and the file of its logger."""

import asyncio
import math
import shutil
from pathlib import Path

from integration.fleet.centre import Centre, NodeProcess
from integration.machines import Machine
from tools.chaos_network import Link


class Station:
    """Its logger copies the readings from `measured`, which no fault changes.

    :param link: the connection that can fail. At the linked site, it is that of the link
    """

    node: NodeProcess

    def __init__(self, machine: Machine, link: Link, measured: Path) -> None:
        self.name = machine.folder.name
        self.machine = machine
        self.link = link
        self.state = machine.folder / "node"
        #: held during a fault
        self.lock = asyncio.Lock()
        #: the logger holds back the readings after this second
        self.last_s = math.inf
        self._measured = measured
        self._file = machine.folder / "logger" / "flow.csv"
        self._file.parent.mkdir()
        self.empty_log(0)

    def join(self, mesh: Centre) -> None:
        """Start a new node with an empty state directory."""
        shutil.rmtree(self.state, ignore_errors=True)
        self.node = NodeProcess.joining(mesh, self.machine, "--app", "gateway", "--config", "station.toml")

    def empty_log(self, first_s: int) -> None:
        """Destroy the log, and continue it with the reading of a second."""
        self._file.write_text("at,litres\n")
        self._next_s = first_s

    def write_log(self) -> None:
        with self._file.open("a") as log:
            for line in self._measured.read_text().splitlines(keepends=True)[1:]:
                second = int(line.partition(",")[0])
                if self._next_s <= second <= self.last_s:
                    log.write(line)
                    self._next_s = second + 1
