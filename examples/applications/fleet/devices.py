"""The devices of the stations: data loggers that replay a real time series, and pumps that speak Modbus."""

import csv
import time
from functools import cache
from importlib.metadata import distribution
from pathlib import Path


@cache
def series() -> list[float]:
    """Return the hourly flow through a water pipeline in spring 2022, from the package `river`."""
    file = Path(str(distribution("river").locate_file("river/datasets/water-flow.csv")))
    lines = file.read_text().splitlines()
    return [float(flow) for _, flow in csv.reader(lines[1:])]


def reading(station: int, second: int) -> float:
    """Return the litres of a second. An hour of the series takes a second, and each station is offset."""
    return series()[(second + 41 * station) % len(series())]


class Loggers:
    """Appends the readings of each station to `logger/flow.csv` in its folder."""

    def __init__(self, folders: list[Path]) -> None:
        self.files = [folder / "logger" / "flow.csv" for folder in folders]
        for file in self.files:
            file.parent.mkdir(parents=True)
            file.write_text("at,litres\n")
        self._start = 0
        self._seconds = 0

    def start(self) -> None:
        """Write enough for the first roll-up of each station, which makes the fleet total wait for it."""
        self._start = int(time.time() - 6) // 10 * 10
        self._write(6)

    def write_until_now(self) -> None:
        self._write(int(time.time()) - self._start)

    def _write(self, end: int) -> None:
        for station, file in enumerate(self.files, 1):
            with file.open("a") as log:
                for second in range(self._seconds, end):
                    log.write(f"{self._start + second},{reading(station, second)}\n")
        self._seconds = end


if __name__ == "__main__":
    from pymodbus.server import StartTcpServer
    from pymodbus.simulator import DataType, SimData, SimDevice

    pumps = [SimDevice(unit, [SimData(0, values=1450, datatype=DataType.UINT16)]) for unit in (1, 2, 3)]
    StartTcpServer(pumps, address=("127.0.0.1", 5020))
