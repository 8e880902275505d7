"""Undeclared ports are found when the class of an actor is defined."""

import runpy
from pathlib import Path

import pytest

from meshfold.core import WiringError

SOURCE = """from meshfold.actors import Actor, In, Out
class Base(Actor):
    order, trade = In(int), Out(int)
    def __init__(self):
        self.trades = self.trade
class Match(Base):
    async def run(self, tick):
        {}
"""


def define(line: str, folder: Path) -> None:
    (folder / "match.py").write_text(SOURCE.format(line))
    runpy.run_path(str(folder / "match.py"))


@pytest.mark.parametrize(
    "line",
    [
        "tick.done(trad=1)",
        "tick.emit(self.trad, 1)",
        "await tick.asend(self.order, 1)",
        "tick['ordr']",
        "tick[self.trade]",
    ],
)
@pytest.mark.covers("R10")
def test_an_undeclared_port_is_refused_with_the_class(line: str, tmp_path: Path) -> None:
    with pytest.raises(WiringError, match=r"run, line 8: .*Match\."):
        define(line, tmp_path)


@pytest.mark.parametrize(
    "line",
    [
        "tick.done(trade=tick['order'], **more)",
        "tick.emit(self.trades, 1)",
        "tick.emit(self.chosen, 1)",
        "[tick['x'] for tick in ()]",
    ],
)
@pytest.mark.covers("R10")
def test_what_may_be_right_is_left_to_the_tick(line: str, tmp_path: Path) -> None:
    define(line, tmp_path)
