"""Operators on event time match simple references while producers and readers restart and clocks are set.

The seed determines its cases completely.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from statistics import fmean
from typing import Any

import pytest

from core.tests.references import Entry, IntervalJoin, Latest, Lookup, Rolling, Sessions, Windows
from core.tests.window_kinds import windowed
from meshfold.core import Event, Graph, ManualClock, Operator, Schema, count, max_, mean, min_, route, sum_

pytestmark = pytest.mark.slow

#: Cases of each kind; they are run in parts, so that they can be spread over processes.
#: The cases of one seed.
CASES = 100
SIDES = tuple(route("ref", "test", name, schema=Schema.int()) for name in ("left", "right"))
LATE = tuple(route("ref", "late", name, schema=Schema.int()) for name in ("left", "right"))
LEFT = SIDES[0]
MARKS = route("ref", "test", "marks", schema=Schema.int())
HOUR = 3600 * 10**9

Build = Callable[[Graph, list[Any], list[int]], Operator]
#: Keys of a case.
KEYS: list[list[str | None]] = [[None], ["x", "y"], ["x", "y", "z", "u", "v"]]
#: Time, key and value.
Row = tuple[int, str | None, int]
Take = Callable[[Entry, int], None]
Told = Callable[[int], None]


class Reader:
    """A graph with one operator and two producers elsewhere; each of them may start again at any time."""

    def __init__(self, random: Random, build: Build) -> None:
        self._random = random
        self._build = build
        self._clock = ManualClock(10**18)
        self.results: list[Any] = []
        self.late: list[int] = []
        self._graph = Graph(clock=self._clock)
        self._operator = build(self._graph, self.results, self.late)
        self._producers = {name: Graph(name=name, clock=self._clock) for name in ("a", "b")}

    def restart(self, name: str) -> None:
        """Start a producer again; `own` is the reader, which goes on from a checkpoint."""
        if name != "own":
            self._producers[name] = Graph(name=name, clock=self._clock)
            return
        state = self._operator.checkpoint()
        self._graph = Graph(clock=self._clock)
        self._operator = self._build(self._graph, self.results, self.late)
        self._operator.restore(state)

    def set_clock(self) -> None:
        """Set the clock of this machine, forward or back."""
        self._clock.advance(self._random.random())
        self._clock.set_wall(10**18 + self._random.randint(-HOUR, HOUR))

    def mark(self, time: int) -> None:
        """Publish a watermark."""
        self._graph.publish(MARKS, time)

    def publish(self, source: str, side: int, rows: list[Row]) -> list[Entry]:
        """Publish values at their source, all at once."""
        r = SIDES[side]
        (times, keys, values) = zip(*rows, strict=True)
        given = None if None in keys else list(keys)
        if source == "own":
            self._graph.publish_many(r, list(values), times=times, keys=given)
        else:
            producer = self._producers[source]
            with producer.links.tap(r) as tap:
                producer.publish_many(r, list(values), times=times, keys=given)
                batch = tap.drain()
            assert batch is not None
            meta = bytes(batch.meta)
            payload = bytes(batch.payload)
            life = batch.incarnation
            self._graph.links.inlet(r).push(meta, payload, producer=batch.producer, incarnation=life)
        return [Entry(source, *row) for row in rows]


def play(random: Random, reader: Reader, take: Take, sides: int = 1, told: Told | None = None) -> None:
    """Thirty steps: values a little out of order, from up to three sources, and what happens to machines.

    :param told: is called with watermarks, which are published then
    """
    sources = random.choice([["own"], ["a"], ["own", "a"], ["a", "b"]])
    keys: list[str | None] = random.choice(KEYS)
    spread = random.choice([0, 3, 15, 40])
    now = random.choice([0, -50, 10**18 - 2 * HOUR])
    behind = dict.fromkeys(sources, 0)
    value = 0
    for _ in range(30):
        happens = random.random()
        source = random.choice(sources)
        if happens < 0.05:
            reader.restart("own")
        elif happens < 0.1:
            # It may repeat what it has sent before, or make up for what it has missed.
            reader.restart(source)
            behind[source] = random.choice([0, 10, 40])
        elif happens < 0.13:
            reader.set_clock()
        rows: list[Row] = []
        for _ in range(random.choice([1, 1, 1, 1, 1, 30])):
            now += random.choice([0, 0, 1, 1, 2, 3, 20])
            value += 1
            rows.append((now - behind[source] - random.randint(0, spread), random.choice(keys), value))
        side = random.randrange(sides)
        for entry in reader.publish(source, side, rows):
            take(entry, side)
        if told is not None and random.random() < 0.3:
            mark = now - random.randint(0, 20)
            reader.mark(mark)
            told(mark)


def results_into(plan: Any, schema: Schema[Any]) -> Build:
    """Install `plan(graph)` and note its results as (end, key, value)."""
    out = route("ref", "test", "out", schema=schema)

    def build(graph: Graph, results: list[Any], late: list[int]) -> Operator:
        def note(event: Event[Any]) -> None:
            results.append((event.time, event.key, event.value))

        graph.observe(out, note)
        for r in LATE:
            graph.observe(r, lambda event: late.append(event.value))
        operator: Operator = plan(graph).into(out)
        return operator

    return build


def observed(plan: Any) -> Build:
    """Install `plan(graph)` and note the values of its results."""

    def build(graph: Graph, results: list[Any], late: list[int]) -> Operator:
        for r in LATE:
            graph.observe(r, lambda event: late.append(event.value))
        operator: Operator = plan(graph).observe(results.append)
        return operator

    return build


#: What a window gives: as an operator is told, in Python, and its type.
CONTENTS: list[tuple[Any, Callable[[list[int]], Any], Schema[Any]]] = [
    (list, list, Schema.of(list[int])),
    (count(), len, Schema.int()),
    (sum_(), sum, Schema.float()),
]


def windows(random: Random) -> None:
    width = random.randint(1, 20)
    slide = random.randint(1, 20)
    compare(random, {"width": f"{width}ns", "slide": f"{slide}ns"}, partial(Windows, width, slide))


def sessions(random: Random) -> None:
    gap = random.randint(1, 12)
    compare(random, {"gap": f"{gap}ns"}, partial(Sessions, gap))


def compare(random: Random, extent: dict[str, str], make: Callable[..., Windows | Sessions]) -> None:
    grace = random.choice([0, 0, 5, 40])
    out_of_orderness = random.choice([None, 0, 0, 3, 10])
    aggregate, result, schema = random.choice(CONTENTS)
    options: dict[str, Any] = {"grace": f"{grace}ns", "aggregate": aggregate, "late": LATE[0], **extent}
    options |= (
        {"watermark": MARKS} if out_of_orderness is None else {"out_of_orderness": f"{out_of_orderness}ns"}
    )
    reader = Reader(random, results_into(lambda graph: windowed(graph.pipe(LEFT), **options), schema))
    reference = make(grace=grace, out_of_orderness=out_of_orderness, result=result)

    def told(mark: int) -> None:
        reference.watermarks.tell(mark)
        reference.fire_due()

    play(
        random,
        reader,
        lambda entry, _: reference.take(entry),
        told=told if out_of_orderness is None else None,
    )
    assert reader.results == reference.results
    assert reader.late == reference.late


def joins(random: Random) -> None:
    kind = random.choice(["interval", "interval", "latest", "lookup"])
    late: list[int] = []
    if kind == "interval":
        within = random.randint(0, 10)
        grace = random.choice([0, 5])
        out_of_orderness = random.choice([0, 3])
        options: dict[str, Any] = {
            "grace": f"{grace}ns",
            "out_of_orderness": f"{out_of_orderness}ns",
            "late": LATE,
            "unsafe_cross": False,
        }
        keyed = {"key_by": None}
        build = observed(
            lambda graph: graph.pipe(SIDES[0]).interval_join(SIDES[1], f"{within}ns", **options, **keyed)
        )
        reference: Any = IntervalJoin(within, grace + out_of_orderness, late)
    elif kind == "latest":
        build = observed(lambda graph: graph.pipe(LEFT).join_latest(SIDES[1], key_by=True))
        reference = Latest()
    else:
        build = observed(lambda graph: graph.pipe(LEFT).lookup_join(SIDES[1], missing="none", key_by=True))
        reference = Lookup()
    reader = Reader(random, build)

    def take(entry: Entry, side: int) -> None:
        late[:] = reader.late
        reference.take(entry, side)

    play(random, reader, take, sides=2)
    assert reader.results == reference.results


#: Aggregates, and what they are in Python.
AGGREGATES: list[tuple[Any, Callable[[Any], Any]]] = [
    (sum_(), sum),
    (mean(), fmean),
    (min_(), min),
    (max_(), max),
    (count(), len),
]


def rolling(random: Random) -> None:
    size = random.randint(1, 8)
    keys_max = random.choice([2, 3, 100])
    aggregate, result = random.choice(AGGREGATES)
    build = observed(
        lambda graph: graph.pipe(LEFT).sliding_count_window(size, aggregate=aggregate, keys_max=keys_max)
    )
    reader = Reader(random, build)
    reference = Rolling(size, keys_max, result)
    play(random, reader, lambda entry, _: reference.take(entry))
    assert reader.results == pytest.approx(reference.results, rel=1e-9)


@pytest.mark.seeds([0], new=4)
@pytest.mark.parametrize("case", [windows, sessions, joins, rolling], ids=lambda case: case.__name__)
def test_results_are_those_of_the_reference(case: Callable[[Random], None], seed: int) -> None:
    for number in range(seed * CASES, (seed + 1) * CASES):
        try:
            case(Random(number))
        except AssertionError as error:
            error.add_note(f"in the case with Random({number})")
            raise
