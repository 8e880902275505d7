"""The gaps and waits that a device states affect no other device, and end with its retirement."""

from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import ManualClock
from meshfold_native import (
    ANY_PRODUCER,
    ROUTE_WRITERS,
    Gap,
    Report,
    accept_gaps,
    batch_events,
    install_announcer,
    push_events,
    push_progress,
    set_storage_time,
    take_progress,
)

pytestmark = pytest.mark.slow

S = 10**9
DAY = 86_400
START = 20_000 * DAY * S
FAR = 50 * 365 * DAY
IN, TABLE, OUT = (mf.route(f"gaps/test/{name}", int) for name in ("in", "table", "out"))
#: The tags of the thief's route, which is read as `IN`, and of its node.
STOLEN, THIEF = b"stolen 1", b"thief  0"
Build = Callable[[mf.Pipeline[int, Any]], mf.Pipeline[Any, Any]]


def producer_of(number: int) -> bytes:
    return b"bad %4d" % number


class Consumer:
    """A pipeline with durable inputs. Times are in seconds."""

    def __init__(self, build: Build) -> None:
        self.graph = mf.Graph(name="reader", clock=ManualClock(START))
        #: whether each result is tainted
        self.tainted: list[bool] = []
        self.graph.observe(OUT, lambda event: self.tainted.append("STATE_PARTIAL" in event.taints))
        self.operator = build(self.graph.pipe(IN)).into(OUT)
        self._announcer = install_announcer(self.graph, OUT, 1, 1)
        self._writers: dict[str, mf.Graph] = {}

    def publish(self, *times: int, writer: str = "honest", r: mf.Route[int] = IN) -> None:
        graph = self._writers.setdefault(writer, mf.Graph(name=writer))
        for at in times:
            with graph.links.tap(r) as tap:
                graph.publish(r, 1, key=writer, time=START + at * S)
                batch = tap.drain()
            assert batch is not None
            set_storage_time(self.graph, START + at * S)
            events = batch_events(r, batch.meta, batch.payload, batch.producer, batch.incarnation, (), None)
            push_events(self.graph, r, events)

    def report(self, at: int, report: Report, producer: bytes = THIEF, r: mf.Route[int] = IN) -> None:
        set_storage_time(self.graph, START + at * S)
        push_progress(self.graph, r, report.encode(), producer, STOLEN, "thief")

    def report_to(self, later: Consumer, at: int) -> None:
        """Give its reports to a consumer of its output, as the writer `honest`."""
        set_storage_time(later.graph, START + at * S)
        before, after = take_progress(self.graph, self._announcer, [])
        for content in (*before, *after):
            push_progress(later.graph, IN, content, mf.Graph(name="honest").producer, IN.addr.tag)

    def flood(self, producers: int, sources: int, gaps: int = 1, r: mf.Route[int] = IN) -> None:
        """State gaps that end in 50 years."""
        for producer in range(producers):
            report = Report()
            for source in range(1, 1 + sources):
                for number in range(gaps):
                    report.gap(Gap("lost", START + number, START + FAR * S - number), source)
            self.report(0, report, producer_of(producer), r)

    def retire(self, at: int, producers: int, r: mf.Route[int] = IN) -> None:
        """State what a reader does."""
        for producer in [*map(producer_of, range(producers)), *[ANY_PRODUCER] * (producers > ROUTE_WRITERS)]:
            self.report(at, Report().retired(START + at * S), producer, r)


def sums(pipe: mf.Pipeline[Any, Any], width: str = "10s") -> mf.Pipeline[Any, Any]:
    return pipe.tumbling_window(width, aggregate=mf.sum_()).map(int)


def totals(pipe: mf.Pipeline[Any, Any], width: str = "10s") -> mf.Pipeline[Any, Any]:
    return sums(pipe.key_by(lambda _: "all"), width)


#: Producers, the sources of each, and the gaps of each source.
FLOODS = {"sources": (2, 4200, 1), "both": (70, 120, 1), "producers": (8300, 1, 1), "gaps": (1, 1, 200)}
OWN_KEYS: dict[str, Build] = {"window": sums, "scan": lambda pipe: pipe.scan(mf.count())}
SHARED_KEYS: dict[str, Build] = {
    "window": totals,
    "roll-up": lambda pipe: totals(sums(pipe), "20s"),
    "scan": lambda pipe: pipe.key_by(lambda _: "all").scan(mf.count()),
}


@pytest.mark.parametrize("flood", FLOODS)
@pytest.mark.parametrize("stage", OWN_KEYS)
def test_a_flood_of_gaps_taints_no_other_device(stage: str, flood: str) -> None:
    consumer = Consumer(OWN_KEYS[stage])
    consumer.publish(0)
    consumer.flood(*FLOODS[flood])
    assert sum(map(len, consumer.operator.checkpoint())) < 250_000
    consumer.publish(10, 20, 30)
    assert consumer.tainted and not any(consumer.tainted)


@pytest.mark.parametrize("flood", FLOODS)
def test_a_flood_of_gaps_in_a_table_taints_no_other_device(flood: str) -> None:
    consumer = Consumer(lambda pipe: pipe.join_latest(TABLE, combine=max))
    consumer.publish(0, r=TABLE)
    consumer.flood(*FLOODS[flood], r=TABLE)
    consumer.publish(10)
    assert consumer.tainted == [False]


@pytest.mark.parametrize("producers", [1, 70, 8400])
@pytest.mark.parametrize("stage", OWN_KEYS)
def test_merged_gaps_still_taint_the_keys_of_their_route(stage: str, producers: int) -> None:
    consumer = Consumer(OWN_KEYS[stage])
    consumer.publish(0)
    set_storage_time(consumer.graph, START)
    for number in range(producers):
        report = Report()
        for source in range(8400 // producers):
            report.gap(Gap("lost", START + 10 * S, START + 19 * S), source)
        producer = producer_of(number) if number else mf.Graph(name="honest").producer
        push_progress(consumer.graph, IN, report.encode(), producer, IN.addr.tag)
    consumer.publish(10, 20)
    assert consumer.tainted[:2] == [False, True]


@pytest.mark.soak_variants
@pytest.mark.parametrize("flood", FLOODS)
@pytest.mark.parametrize("stage", SHARED_KEYS)
def test_gaps_end_with_the_retirement(stage: str, flood: str) -> None:
    consumer = Consumer(SHARED_KEYS[stage])
    consumer.flood(*FLOODS[flood])
    consumer.retire(5, FLOODS[flood][0])
    accept_gaps(consumer.graph, START + 200 * S)
    consumer.publish(200, 220, 240, 260)
    assert consumer.tainted and not any(consumer.tainted)


def test_a_gap_in_a_table_ends_with_the_retirement() -> None:
    consumer = Consumer(lambda pipe: pipe.join_latest(TABLE, combine=max, key_by=False))
    consumer.flood(1, 1, r=TABLE)
    consumer.publish(0, r=TABLE)
    consumer.publish(1)
    consumer.retire(5, 1, TABLE)
    consumer.publish(10, r=TABLE)
    assert consumer.tainted == [True, False]


@pytest.mark.soak_variants
@pytest.mark.parametrize("flood", FLOODS)
@pytest.mark.parametrize("build", [sums, lambda pipe: pipe.map(abs)], ids=["window", "map"])
def test_gaps_end_with_the_retirement_behind_another_pipeline(build: Build, flood: str) -> None:
    later = Consumer(totals)
    consumer = Consumer(build)
    consumer.flood(*FLOODS[flood])
    consumer.report_to(later, 0)
    # A gap of another route stays.
    real = Report().gap(Gap("lost", START + 225 * S, START + 225 * S), 0)
    push_progress(consumer.graph, IN, real.encode(), b"producer", IN.addr.tag)
    consumer.retire(5, FLOODS[flood][0])
    consumer.report_to(later, 5)
    later.publish(200, 220, 240, 260)
    later.graph.finish()
    assert later.tainted == [False, True, False, False]


@pytest.mark.parametrize("is_retired", [False, True])
@pytest.mark.parametrize("build", [sums, lambda pipe: pipe.map(abs)], ids=["window", "map"])
def test_the_wait_that_a_device_has_asked_for_ends_with_its_retirement(
    build: Build, is_retired: bool
) -> None:
    later = Consumer(totals)
    consumer = Consumer(build)
    consumer.report(0, Report().waits(FAR * S))
    consumer.report_to(later, 0)
    if is_retired:
        consumer.report(5, Report().retired(START + 5 * S))
    consumer.report_to(later, 5)
    # The first pipeline falls silent.
    later.publish(10)
    later.publish(*range(DAY, 12 * DAY, DAY), writer="other")
    assert bool(later.tainted) == is_retired
