"""One process: what actors cost, in CPU time of all threads.

Memory is measured in a process of its own.
"""

import sys
from collections.abc import Callable
from time import process_time

from benchmarks.growth import apart, resident
from benchmarks.reference import Case, Measurement
from benchmarks.release_build import require_release_build
from meshfold.actors import Actor, In, Network, Out, Tick, actor, template
from meshfold.core import Graph
from meshfold_actors.actor import Run
from meshfold_actors.network import Addable

__all__ = ("ACTOR_CASES", "ACTOR_MEASUREMENTS")

_MANY = 10_000
_HOPS = 8


@actor
def _increment(in_: float) -> float:
    return in_ + 1.0


class _Increment(Actor):
    in_ = In(float)
    out = Out(float)

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=tick[self.in_] + 1.0)


def _chain(kind: Addable, length: int, run: Run | None = None, port: str = "in") -> Network:
    """Return a network of actors in a row, with the ports `in` and `out`."""
    net = Network(Graph(), "bench")
    for number in range(length):
        net.add(f"a{number}", kind, run=run)
        if number:
            net.connect(f"a{number - 1}.out", f"a{number}.{port}")
    net.expose("in", f"a0.{port}")
    net.expose("out", f"a{length - 1}.out")
    return net


def _seconds(net: Network, items: int) -> float:
    """Publish values one by one, and return the CPU time until an observer has the last result."""
    net.start()
    graph = net.graph
    first = net.route("in")
    last = net.route("out")
    graph.observe(last, id)
    before = graph.flow.published(last)
    begin = process_time()
    for number in range(items):
        graph.publish(first, float(number))
    net.drain()
    seconds = process_time() - begin
    assert graph.flow.published(last) - before == items
    return seconds


def _rate(kind: Addable, length: int, run: Run | None = None) -> Callable[[int], float]:
    def rate(items: int) -> float:
        with _chain(kind, length, run) as net:
            return items / _seconds(net, items)

    return rate


def _native_hop(quick: bool) -> float:
    """Return the ns that one more template and its connection add to a chain."""
    items = 5_000 if quick else 100_000

    def seconds(length: int) -> float:
        with _chain(template("multiply", b=2.0), length, port="a") as net:
            return _seconds(net, items)

    return (seconds(1 + _HOPS) - seconds(1)) / _HOPS / items * 1e9


def _start(quick: bool) -> float:
    """Return the seconds to start 10,000 actors. With `quick`: 1,000, times ten."""
    count = _MANY // 10 if quick else _MANY
    with _chain(_Increment, count) as net:
        begin = process_time()
        net.start()
        return (process_time() - begin) * _MANY / count


def _each(count: int) -> float:
    """Return the KB of an actor with its connection, without its routes."""
    first = resident()
    with _chain(_Increment, count) as net:
        net.start()
        second = resident()
        graph = Graph()
        for r in net.graph.routes():
            graph.flow.declare(r.derivative_route(r.addr.stream, schema=r.schema))
        return (second - first - (resident() - second)) * 1000 / count


def _growth(ticks: int) -> float:
    """Return the MB that an inline actor and one in a thread grow by, after a tenth of their ticks."""
    with _chain(_Increment, 2) as net:
        net.replace("a1", _Increment, run="thread")
        _seconds(net, ticks // 20)
        before = resident()
        _seconds(net, ticks // 2)
        return resident() - before


ACTOR_CASES = (
    Case("three function actors", "events/s", 50_000, _rate(_increment, 3), clock=process_time),
    Case("three actors with ticks", "events/s", 50_000, _rate(_Increment, 3), clock=process_time),
    Case("two actors in threads", "events/s", 30_000, _rate(_Increment, 2, "thread"), clock=process_time),
)

ACTOR_MEASUREMENTS = (
    Measurement("hop of a template", "ns", 500.0, _native_hop),
    Measurement("start of 10,000 actors", "s", 2.0, _start),
    Measurement(
        "memory of an actor", "KB", 10.0, lambda quick: apart(__name__, "each", 1_000 if quick else _MANY)
    ),
    Measurement(
        "growth over 10 million ticks",
        "MB",
        1.0,
        lambda quick: apart(__name__, "growth", 10**5 if quick else 10**7),
    ),
)


if __name__ == "__main__":
    require_release_build()
    sys.stdout.write(f"{ {'each': _each, 'growth': _growth}[sys.argv[1]](int(sys.argv[2])):.3f}\n")
