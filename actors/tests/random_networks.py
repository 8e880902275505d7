"""Random networks, and a single-threaded reference for each.

Where actors run at the same time, the order across inputs is not fixed. So an actor that depends on it
(`any`, `latest`, or two connections to one input) has no readers, and only what holds for every order is
compared. Other actors have one result for each input of the network, so that no `zip` waits forever.
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from meshfold.actors import (
    Actor,
    DeadLetter,
    In,
    Network,
    Out,
    Policy,
    Restart,
    Retry,
    Skip,
    Tick,
    by_key,
)
from meshfold.core import value
from meshfold_actors.actor import Run

#: The number of events that a network gets. A value modulo this is the number of the event that
#: it comes from.
EVENTS = 24


@dataclass
class Shape:
    """One actor. `sources` has the producers of each input; -1 is the outside."""

    sources: list[list[int]]
    wait: str
    capacity: int
    #: every tick whose first value is a multiple of this fails: once, or with `gives_up` always
    fails: int
    gives_up: bool

    @property
    def ordered(self) -> bool:
        return self.wait in ("zip", "by_key") and all(len(producers) == 1 for producers in self.sources)

    def result(self, state: int, values: list[int]) -> int:
        mixed = sum((place + 2) * number for place, number in enumerate(values)) + (
            state if self.ordered else 0
        )
        return mixed % 10_007 * EVENTS + values[0] % EVENTS


class Mix(Actor):
    @dataclass
    class Config:
        shape: Shape

    @dataclass
    class State:
        last: int = 0

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        shape = self.config.shape
        self.wait = by_key(value % EVENTS) if shape.wait == "by_key" else shape.wait
        return {
            **{f"in{n}": In(int, capacity=shape.capacity) for n in range(len(shape.sources))},
            "out": Out(int),
        }

    def run(self, tick: Tick[Mix.State]) -> None:
        shape = self.config.shape
        values = [tick[port] for port in tick.ports]
        tick.state.last = shape.result(tick.state.last, values)
        tick.emit("out", tick.state.last)
        if shape.fails and values[0] % shape.fails == 0 and (shape.gives_up or tick.attempt == 1):
            raise ValueError("planned")
        tick.done()


def shapes_of(chance: random.Random) -> list[Shape]:
    """Return the actors of a random network, producers first."""
    shapes = [Shape([[-1]], "zip", chance.randint(1, 4), 0, False)]
    for _ in range(chance.randint(1, 6)):
        usable = [at for at, shape in enumerate(shapes) if shape.ordered and not shape.gives_up]
        wait = chance.choice(["zip", "zip", "by_key", "any", "latest"])
        fan_in = min(len(usable), 2) if wait == "any" else 1
        sources = [chance.sample(usable, chance.randint(1, fan_in)) for _ in range(chance.randint(1, 3))]
        capacity = EVENTS if wait == "by_key" else chance.choice([1, 2, 3, 64])
        shapes.append(
            Shape(
                sources,
                wait,
                capacity,
                chance.choice([0, 0, 3, 7]),
                wait != "latest" and chance.random() < 0.2,
            )
        )
    return shapes


def build(
    net: Network,
    shapes: list[Shape],
    chance: random.Random,
    runs: Sequence[Run],
    nodes: Sequence[str | None] = (None,),
) -> None:
    """Add and connect the actors `a0`, `a1` and so on.

    The input of the network is `a0.in0`. `nodes` has the node of each.
    """
    for at, shape in enumerate(shapes):
        run = chance.choice(runs)
        policies: list[Policy] = [Retry(1, backoff=0), Retry(2, backoff=0.0005)]
        if shape.gives_up or not shape.fails:
            policies += [Skip(), Skip(), DeadLetter()]
        elif run != "process":
            policies.append(Restart(1000))
        net.add(
            f"a{at}",
            Mix,
            config={"shape": shape},
            run=run,
            on_failure=chance.choice(policies),
            on=nodes[at % len(nodes)],
        )
        for number, producers in enumerate(shape.sources if at else ()):
            for producer in producers:
                net.connect(f"a{producer}.out", f"a{at}.in{number}")


def reference(shapes: list[Shape]) -> list[list[int]]:
    """Return the results of each actor for the inputs 0 to EVENTS - 1, as far as they are certain."""
    made = {-1: [*range(EVENTS)]}
    for at, shape in enumerate(shapes):
        inputs = [
            [number for producer in producers for number in made[producer]] for producers in shape.sources
        ]
        ticks = (
            [[n] for port in inputs for n in port]
            if shape.wait == "any"
            else [*map(list, zip(*inputs, strict=True))]
        )
        made[at] = []
        for values in ticks:
            if not (shape.gives_up and shape.fails and values[0] % shape.fails == 0):
                made[at].append(shape.result(made[at][-1] if made[at] else 0, values))
    return certain(shapes, [made[at] for at in range(len(shapes))])


def certain(shapes: list[Shape], results: list[list[int]]) -> list[list[int]]:
    """Return the part of the results that does not depend on timing."""
    return [
        found if shape.ordered else found[-1:] if shape.wait == "latest" else sorted(found)
        for shape, found in zip(shapes, results, strict=True)
    ]
