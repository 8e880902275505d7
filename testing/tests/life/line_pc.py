"""The app of the line PC: a gateway file with a source, actors and a sink.

Its scale logs every reading once more.
"""

import asyncio
import contextlib
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Final

import meshfold as mf
from meshfold.actors import Actor, Effects, In, Out, Tick, Var
from meshfold.connectors import Reading, Readings, Setup
from meshfold_connectors.gateway.plan import GatewayEnvironment
from meshfold_connectors.gateway.runner import Gateway
from testing.tests.life.model.history import FILE, Handled
from testing.tests.life.world import POLL_S, World

LINE_PC: Final = "line-pc"
_ENTRY_POINTS: Final = f"""
[meshfold.sources]
scale = {__name__}:Scale

[meshfold.sinks]
ledger = {__name__}:Ledger
"""


def gateway_file(revision: int = 1) -> str:
    """Return the text of the file. Its revisions differ in a formula."""
    return f"""
format = "meshfold-network/1"
name = "{FILE}"
connections = [
  {{ source = "weights", sink = "add.weight" }},
  {{ source = "add.total", sink = "label.in" }},
  {{ source = "label.out", sink = "totals" }},
]

[routes]
weights = {{ address = "{LINE_PC}/scale/weights", schema = {{ number = "int", kiln = "str", grams = "int" }} }}
totals = {{ address = "{LINE_PC}/scale/totals", schema = {{ number = "int", grams = "int", revision = "int" }} }}

[sources]
scale = {{ use = "scale", into = "weights" }}

[actors]
add = {{ use = "add" }}
label = {{ use = "compute", config.expression = "{{'number': number, 'grams': grams, 'revision': {revision}}}" }}

[sinks]
ledger = {{ use = "ledger", of = "totals" }}
"""  # noqa: E501 - TOML cannot wrap an inline table


class _Connector:
    #: that of the present life. A file can give a connector only plain values
    world: ClassVar[World]
    reaches = ()

    def __init__(self) -> None:
        self._last = 0

    async def close(self) -> None:
        pass


class Scale(_Connector):
    """A source that replays the log of the scale. Its offset is the number of a reading."""

    replays = True

    async def open(self, setup: Setup) -> None:
        self._last = int(setup.offset or b"0")

    async def read(self) -> Readings:
        log = self.world.history.readings
        while len(log) == self._last:  # noqa: ASYNC110 - another process appends to it
            await asyncio.sleep(POLL_S)
        numbers = range(self._last + 1, len(log) + 1)
        self._last = len(log)
        values = (
            {"number": number, "kiln": log[number].kiln, "grams": log[number].grams} for number in numbers
        )
        return Readings([Reading(value) for value in values], offset=b"%d" % self._last)

    async def ack(self) -> None:
        pass


class Add(Actor):
    """Keeps a total for each kiln."""

    weight = In[Any](Var("T"))
    total = Out(dict[str, int])

    @dataclass
    class State:
        grams: dict[str, int] = field(default_factory=dict[str, int])

    def run(self, tick: Tick[State]) -> None:
        weight = tick[self.weight]
        grams = tick.state.grams[weight["kiln"]] = tick.state.grams.get(weight["kiln"], 0) + weight["grams"]
        tick.done(total={"number": weight["number"], "grams": grams})


class Ledger(_Connector):
    """A sink that keeps no offset, so it may get an event again."""

    async def open(self, setup: Setup) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        for event in events:
            row = event.value
            source = f"{event.producer!r} {event.incarnation!r}"
            self.world.history.handled.append(
                Handled(
                    self.world.now(),
                    FILE,
                    row["number"],
                    row["grams"],
                    source,
                    event.seq,
                    revision=row["revision"],
                )
            )


@contextlib.contextmanager
def installed_connectors() -> Iterator[None]:
    """Let files use `scale` and `ledger`, as if a package with their entry points were installed."""
    with tempfile.TemporaryDirectory() as folder:
        package = Path(folder, "plant_connectors-1.dist-info")
        package.mkdir()
        (package / "METADATA").write_text("Name: plant-connectors\nVersion: 1\n")
        (package / "entry_points.txt").write_text(_ENTRY_POINTS)
        sys.path.append(folder)
        try:
            yield
        finally:
            sys.path.remove(folder)


async def line_pc(world: World, file: Path, node: mf.Node, stop: asyncio.Event) -> None:
    _Connector.world = world
    await Gateway(file, GatewayEnvironment(Effects(), {"add": Add})).run(node, stop)
