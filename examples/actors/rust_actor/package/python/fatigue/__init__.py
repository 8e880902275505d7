"""The ports, the parameters and the state of the actor. Its algorithm is in `src/lib.rs`."""

from dataclasses import dataclass

import msgspec

from fatigue._native import count
from meshfold.actors import Actor, In, Out, Tick


@dataclass
class Cycle:
    """The difference between a peak and a valley. `count` is 1 for a full cycle, and 0.5 for a half."""

    range: float
    count: float


class Rainflow(Actor):
    """Counts the load cycles of one signal (ASTM E1049-85), and emits those of at least `range_min`.

    A tick fails if its load is not finite, or if more than 4,096 reversals would be uncounted.
    """

    load = In(float)
    cycles = Out(Cycle)

    class Config(msgspec.Struct):
        range_min: float = 0.0

    @dataclass
    class State:
        reversals: tuple[float, ...] = ()

    def run(self, tick: Tick) -> None:
        reversals, cycles = count(tick.state.reversals, tick[self.load])
        tick.state.reversals = tuple(reversals)
        for size, weight in cycles:
            if size >= self.config.range_min:
                tick.emit(self.cycles, Cycle(size, weight))
        tick.done()
