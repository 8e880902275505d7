"""Graphs and their observers are freed when nothing refers to them, and at once when they are closed."""

import asyncio
import gc
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import pytest

from meshfold.core import Graph, Retry, Schema, WiringError, route
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.operators.savepoints import Savepoints

pytestmark = pytest.mark.slow

READING = route("kiln-7", "thermal", "temperature", schema=Schema.float())
OTHER = route("kiln-7", "thermal", "other", schema=Schema.float())
WAIT_S = 60


@pytest.fixture(autouse=True, scope="module")
def frozen_heap() -> None:
    """Keep each collection from scanning the objects of all earlier tests."""
    gc.collect()
    gc.freeze()


def direct(app: Any) -> None:
    app.graph.observe(READING, app.take)


def queued(app: Any) -> None:
    app.graph.observe(READING, app.take, capacity=8)


def mapped(app: Any) -> None:
    app.graph.pipe(READING).map(app.take).filter(app.take).into(OTHER)


def computed(app: Any) -> None:
    app.graph.pipe(READING).flat_map(app.take).observe(app.take)


def read(app: Any) -> None:
    app.stream = app.graph.stream(READING)
    app.values = app.graph.pipe(READING).map(app.take).stream()


def mailbox(app: Any) -> None:
    app.box = app.graph.mailbox("work", schema=READING.schema)
    app.consumer = app.box.consumer()
    other = app.graph.mailbox("other", schema=READING.schema)
    other.connect(READING)
    app.graph.observe(READING, app.take)


def timed(app: Any) -> None:
    app.graph.pipe(READING).debounce(3600).observe(app.take)


def rolled(app: Any) -> None:
    app.graph.pipe(READING).scan(lambda total, value: app.take(value) and total, 0.0).observe(app.take)
    app.graph.pipe(READING).tumbling_window("10ns", aggregate=app.take).observe(app.take)


def tapped(app: Any) -> None:
    app.tap = app.graph.links.tap(READING, on_ready=lambda: app.take(None))
    with app.graph.part("inner") as app.part:
        app.graph.observe(READING, app.take, columns=True)


def asked(app: Any) -> None:
    app.service = app.graph.serve_queries("kiln-7")
    app.view = app.graph.view(app.graph.access.principal("reader"))
    app.graph.observe(READING, app.take)


def described(app: Any) -> None:
    """Its route has a schema of its own, which refers to it; the last event refers to the route."""
    schema: Any = Schema.of(dict[str, float], name="reading")
    schema.app = app
    own: Any = route("kiln-7", "thermal", "own", schema=schema)
    for _ in range(3):
        app.graph.publish(own, {"celsius": 1.0})


class App:
    """The most natural class there is."""

    def __init__(self, build: Callable[[Any], None]) -> None:
        self.graph = Graph()
        build(self)
        for value in range(3):
            self.graph.publish(READING, float(value))

    def take(self, value: Any) -> Any:
        return [value]


def others() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name.startswith("meshfold")}


@pytest.mark.parametrize(
    "build",
    [direct, queued, mapped, computed, read, mailbox, timed, rolled, tapped, asked, described],
)
def test_an_object_that_observes_with_its_own_method_is_collected(build: Callable[[Any], None]) -> None:
    before = others()
    refs = [weakref.ref(App(build)) for _ in range(20)]
    end = time.monotonic() + WAIT_S
    # A thread may be working for one of them just now.
    while any(ref() is not None for ref in refs) or others() - before:
        gc.collect()
        assert time.monotonic() < end, (sum(ref() is not None for ref in refs), others() - before)


def test_a_supervised_graph_is_collected_even_if_nobody_has_taken_its_failure() -> None:
    def run() -> weakref.ref[Graph]:
        with Graph() as graph:
            graph.pipe(READING).map(lambda value: graph.latest(OTHER) or 1 / value).observe(id)
            hooks = ConsumerHooks(Retry())
            hooks.on_change = graph.operators
            Savepoints(graph, hooks, (), ())
            graph.publish(READING, 0.0)
        return weakref.ref(graph)

    ref = run()
    gc.collect()
    assert ref() is None


def test_a_thousand_small_applications_leave_nothing() -> None:
    def run(count: int) -> int:
        for _ in range(count):
            with Graph() as graph:
                graph.observe(READING, [].append, capacity=4)
                graph.pipe(READING).map(lambda value: value + 1).into(OTHER)
                graph.publish(READING, 1.0)
        gc.collect()
        return len(gc.get_objects())

    before = others()
    few = run(20)
    many = run(1000)
    assert many - few < 500
    end = time.monotonic() + WAIT_S
    while others() - before:
        assert time.monotonic() < end


def test_a_graph_that_is_used_is_not_taken_apart_by_the_collector() -> None:
    graph = Graph()
    seen: list[float] = []
    graph.observe(READING, lambda event: seen.append(event.value))
    stop = threading.Event()

    def collect() -> None:
        while not stop.is_set():
            gc.collect(0)

    stream = graph.stream(READING, capacity=100, overflow="block")
    threads = [threading.Thread(target=collect), threading.Thread(target=lambda: list(stream.blocking()))]
    for thread in threads:
        thread.start()
    for value in range(2000):
        graph.publish(READING, float(value))
    stop.set()
    stream.close()
    for thread in threads:
        thread.join(WAIT_S)
    assert len(seen) == 2000


def test_closing_ends_loops_threads_and_calls_and_keeps_what_is_retained() -> None:
    async def main() -> None:
        seen: list[float] = []
        with Graph() as graph:
            graph.observe(READING, lambda event: seen.append(event.value))
            graph.observe(READING, print, capacity=4, overflow="drop_newest")
            stream = graph.stream(READING, replay_latest=False)
            values = graph.pipe(READING).stream()
            waiting: list[asyncio.Future[Any]] = [
                asyncio.ensure_future(anext(stream)),
                asyncio.ensure_future(anext(values)),
            ]
            await asyncio.sleep(0)
            graph.publish(OTHER, 1.0)
        results = await asyncio.wait_for(asyncio.gather(*waiting, return_exceptions=True), WAIT_S)
        assert [type(result) for result in results] == [StopAsyncIteration] * 2
        assert list(stream.blocking()) == []
        latest = graph.latest(OTHER)
        assert latest is not None and latest.value == 1.0
        assert graph.flow.edges() == [] and graph.operators() == []
        for attempt in (
            lambda: graph.publish(READING, 1.0),
            lambda: graph.publish_many(READING, [1.0, 2.0]),
            lambda: graph.observe(READING, print),
            lambda: graph.pipe(READING).into(OTHER),
        ):
            with pytest.raises(WiringError, match="closed"):
                attempt()
        assert seen == []
        graph.close()

    asyncio.run(main())


def kept(build: Callable[[Graph, App], Any]) -> Callable[[Any], None]:
    """What an operator keeps refers back to the graph."""
    return lambda app: build(app.graph, app)


@pytest.mark.parametrize(
    "build",
    [
        lambda g, app: g.pipe(READING).map(lambda _: [app]).sliding_count_window(3).observe(id),
        lambda g, app: (
            g.pipe(READING)
            .map(lambda _: [app])
            .tumbling_window("10ns", out_of_orderness="1000000000s")
            .observe(id)
        ),
        lambda g, app: g.pipe(READING).map(lambda _: [app]).session_window("1000000000s").observe(id),
        lambda g, app: g.pipe(READING).map(lambda _: {"app": app}).distinct().observe(id),
        lambda g, app: g.pipe(READING).map(lambda _: (1, [app])).debounce(3600).observe(id),
        lambda g, app: g.pipe(READING).map(lambda _: [app]).join_latest(OTHER).observe(id),
        lambda g, app: (
            g.pipe(READING).map(lambda _: [app]).lookup_join(OTHER, missing="wait", wait=9e3).observe(id)
        ),
        lambda g, app: g.pipe(READING).map(lambda _: [app]).interval_join(OTHER, "1000000000s").observe(id),
        lambda g, app: g.pipe(READING).scan(lambda last, _: [app], None).observe(id),
        lambda g, app: g.pipe(READING).map(lambda _: [app]).stream(),
    ],
)
def test_what_operators_keep_is_shown_to_the_collector(build: Callable[[Graph, App], Any]) -> None:
    refs = [weakref.ref(App(kept(build))) for _ in range(20)]
    end = time.monotonic() + WAIT_S
    while any(ref() is not None for ref in refs):
        gc.collect()
        assert time.monotonic() < end, sum(ref() is not None for ref in refs)


def test_what_operators_keep_stays_while_the_graph_is_used() -> None:
    graph = Graph()
    seen = list[tuple[list[float], ...]]()
    graph.pipe(READING).map(lambda value: [value]).sliding_count_window(100).observe(seen.append)
    for value in range(3000):
        graph.publish(READING, float(value))
        if value % 1000 == 950:
            gc.collect()
    assert seen[-1] == tuple([float(value)] for value in range(2900, 3000))
