"""One process: what grows and what must not - cost with routes and observers, memory, import,
the way to another thread.

What changes the process for good (memory, imports) is measured in a process of its own.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from time import perf_counter_ns

from benchmarks.reference import ROOT, Measurement
from benchmarks.release_build import require_release_build
from meshfold.core import Event, Graph, Route, Schema, route

__all__ = ("GROWTH_MEASUREMENTS", "apart", "resident")

#: Whatever takes longer is broken, not slow.
PROCESS_S = 600.0
_FEW = 10
_MANY = 100_000
_MANY_QUICK = 10_000
_PAGE = os.sysconf("SC_PAGE_SIZE")


def _floats(count: int) -> list[Route[float]]:
    schema = Schema.float("Celsius")
    return [route("bench", "growth", f"r{number}", schema=schema) for number in range(count)]


def _round_robin(graph: Graph, routes: list[Route[float]], items: int) -> float:
    """Nanoseconds of one publish."""
    publish = graph.publish
    few = routes[:_FEW]
    begin = perf_counter_ns()
    for _ in range(items // len(few)):
        for at in few:
            publish(at, 1.0)
    return (perf_counter_ns() - begin) / items


def _best_ratio(measure: Callable[[], float], other: Callable[[], float], rounds: int) -> float:
    """Best of `one` over best of `other`, taken in turns:
    what else runs on the machine counts for neither.
    """
    pairs = [(measure(), other()) for _ in range(rounds)]
    return min(pair[0] for pair in pairs) / min(pair[1] for pair in pairs)


def many_routes(quick: bool) -> float:
    """What a publish costs in a graph of 100,000 routes, over one in a graph of 10."""
    big = Graph(name="many")
    small = Graph(name="few")
    many = _floats(_MANY_QUICK if quick else _MANY)
    few = _floats(_FEW)
    for graph, routes in ((big, many), (small, few)):
        for at in routes:
            graph.publish(at, 0.0)
    items = 10_000 if quick else 50_000
    return _best_ratio(
        lambda: _round_robin(big, many, items), lambda: _round_robin(small, few, items), 3 if quick else 9
    )


def fan_out(quick: bool) -> float:
    """What one of 1,000 observers costs in a publish, over one of 10."""

    def cost(observers: int) -> Callable[[], float]:
        graph = Graph()
        (at,) = _floats(1)
        for _ in range(observers):
            graph.observe(at, lambda event: None)
        items = max(1, (20_000 if quick else 100_000) // observers)

        def run() -> float:
            begin = perf_counter_ns()
            for _ in range(items):
                graph.publish(at, 1.0)
            return (perf_counter_ns() - begin) / items / observers

        return run

    return _best_ratio(cost(1000), cost(_FEW), 3 if quick else 9)


def resident() -> float:
    """Memory of this process, in MB."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * _PAGE / 1e6


def rest(count: int) -> float:
    """MB that so many routes of one graph take."""
    graph = Graph()
    graph.flow.declare(_floats(1)[0])
    before = resident()
    routes = _floats(count)
    for at in routes:
        graph.flow.declare(at)
    assert len(graph.routes()) == count
    return resident() - before


def flat(count: int) -> float:
    """MB that a graph grows by over so many events, after a tenth of them,
    each to an observer and a queue.
    """
    graph = Graph()
    (at,) = _floats(1)
    graph.observe(at, lambda event: None)
    with graph.stream(at, capacity=256):
        before = 0.0
        for number in range(count):
            graph.publish(at, float(number))
            if number == count // 10:
                before = resident()
        return resident() - before


def _number_from(*arguments: str, env: dict[str, str] | None = None) -> float:
    return float(subprocess.check_output([sys.executable, *arguments], timeout=PROCESS_S, env=env, cwd=ROOT))


def apart(module: str, what: str, count: int) -> float:
    """Return a measurement that a module takes in a process of its own."""
    return _number_from("-m", module, what, str(count))


def routes_at_rest(quick: bool) -> float:
    """MB of 100,000 routes (with `quick` of 10,000, times ten)."""
    count = _MANY_QUICK if quick else _MANY
    return apart(__name__, "rest", count) * (_MANY / count)


def memory_flat(quick: bool) -> float:
    """MB that a graph grows by over 10 million events (with `quick` 500,000)."""
    return apart(__name__, "flat", 500_000 if quick else 10_000_000)


def import_core(quick: bool) -> float:
    """Milliseconds of CPU time of `import meshfold.core` in a fresh process whose byte code is cached;
    the best of some.
    """
    code = (
        "import time; t = time.process_time(); import meshfold.core; print((time.process_time() - t) * 1000)"
    )
    with tempfile.TemporaryDirectory(prefix="meshfold-bench-") as cache:
        env = {k: v for k, v in os.environ.items() if k != "PYTHONDONTWRITEBYTECODE"}
        env["PYTHONPYCACHEPREFIX"] = cache
        times = [_number_from("-c", code, env=env) for _ in range(3 if quick else 8)]
    return min(times[1:])


def _paced(items: int, attach: Callable[[Graph, Route[int], Callable[[Event[int]], None]], object]) -> float:
    """Median microseconds from before a publish until another thread has the event;
    one event on the way at a time.
    """
    graph = Graph()
    at = route("bench", "growth", "moment", schema=Schema.int("ns"))
    taken: list[int] = []
    came = threading.Semaphore(0)

    def receive(event: Event[int]) -> None:
        taken.append(perf_counter_ns() - event.value)
        came.release()

    held = attach(graph, at, receive)
    for _ in range(items):
        graph.publish(at, perf_counter_ns())
        came.acquire()
    del held
    return statistics.median(taken) / 1000


def thread_observer(quick: bool) -> float:
    """Median microseconds from a publish to a queued observer, which is called on a thread of its own."""
    return _paced(1000 if quick else 10_000, lambda graph, at, call: graph.observe(at, call, capacity=64))


def thread_iterator(quick: bool) -> float:
    """Median microseconds from a publish to a thread that iterates a stream."""

    def attach(graph: Graph, at: Route[int], call: Callable[[Event[int]], None]) -> object:
        stream = graph.stream(at, capacity=64)

        def read() -> None:
            for event in stream.blocking(1.0):
                call(event)

        thread = threading.Thread(target=read, daemon=True)
        thread.start()
        return stream, thread

    return _paced(1000 if quick else 10_000, attach)


GROWTH_MEASUREMENTS = (
    Measurement("publish with 100,000 routes over 10", "times", 1.2, many_routes),
    Measurement("an observer of 1,000 over one of 10", "times", 1.2, fan_out),
    Measurement("100,000 routes at rest", "MB", 150.0, routes_at_rest),
    Measurement("growth over 10 million events", "MB", 4.0, memory_flat),
    Measurement("import meshfold.core, CPU time", "ms", 100.0, import_core),
    Measurement("publish to an observer's thread, p50", "us", 10.0, thread_observer),
    Measurement("publish to an iterating thread, p50", "us", 10.0, thread_iterator),
)


if __name__ == "__main__":
    require_release_build()
    sys.stdout.write(f"{ {'rest': rest, 'flat': flat}[sys.argv[1]](int(sys.argv[2])):.3f}\n")
