"""Actors and helpers for the tests of networks. Worker processes import this module."""

import os
import signal
import threading
from dataclasses import dataclass
from typing import Any

from core.tests.waiting import PATIENCE
from meshfold.actors import Actor, In, Network, NetworkEvent, Out, Tick, actor
from meshfold.core import Graph
from meshfold_native import edges


@actor
def double(value: int) -> int:
    return 2 * value


@actor
def reverse(value: bytes) -> bytes:
    return value[::-1]


class Complaining(Actor):
    """Has a problem while its values are negative."""

    value = In(int)

    def run(self, tick: Tick[None]) -> None:
        if tick[self.value] < 0:
            tick.problems.report("sign", f"{tick[self.value]} is negative")
        else:
            tick.problems.clear("sign")


class Total(Actor):
    """Emits the sum of all values."""

    value = In(int, capacity=8)
    out = Out(int)

    @dataclass
    class State:
        total: int = 0

    def run(self, tick: Tick[Total.State]) -> None:
        tick.state.total += tick[self.value]
        tick.done(out=tick.state.total)


class Fragile(Total):
    """In its first attempt, it raises for 10, kills its process for 100, and never ends for 1000."""

    def run(self, tick: Tick[Total.State]) -> None:
        tick.state.total += tick[self.value]
        tick.emit(self.out, tick.state.total)
        match tick[self.value], tick.attempt:
            case 10, 1:
                raise ValueError("ten")
            case 100, 1:
                os.kill(os.getpid(), signal.SIGKILL)
            case 1000, 1:
                threading.Event().wait()
        tick.done()


class Burst(Actor):
    """Sends as many numbers as its input says."""

    value = In(int)
    out = Out(int)

    def run(self, tick: Tick[None]) -> None:
        for number in range(tick[self.value]):
            tick.send(self.out, number)
        tick.done(out=-1)


def results(graph: Graph, net: Network, port: str) -> list[Any]:
    """The values of a port from now on."""
    found: list[Any] = []
    graph.observe(net.route(port), lambda event: found.append(event.value), replay_latest=False)
    return found


def feed(net: Network, *values: Any, port: str = "it.value") -> None:
    """Start the network, and publish values."""
    net.start()
    for value in values:
        net.publish(port, value)


def reported(net: Network, kind: str) -> NetworkEvent:
    """Wait for the next report of a kind."""
    return next(event for event in net.events(PATIENCE) if event.kind == kind)


def kinds(net: Network) -> list[str]:
    """The kinds of the reports about actors so far."""
    return [event.kind for event in net.events(0) if event.actor and event.kind != "full"]


def unexplained(graph: Graph) -> int:
    """The events that the counters of the edges do not account for."""
    rows = [row.counters for row in edges(graph)]
    return sum(abs(row.offered - row.delivered - row.pending - sum(row.dropped.values())) for row in rows)
