"""Side outputs, such as the route for late events, carry every value that the main output can carry."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from meshfold.core import Graph, Route, Schema, WriteBinding, count, route


@dataclass
class Batch:
    number: int


SOURCE = route("plant", "kiln", "source", schema=Schema.of(Batch))
OTHER = route("plant", "kiln", "other", schema=Schema.of(Batch))
SINK = route("plant", "kiln", "sink", schema=Schema.of(Batch))
SIDE = route("plant", "kiln", "side", schema=Schema.of(Batch))
OTHER_SIDE = route("plant", "kiln", "other_side", schema=Schema.of(Batch))
NUMBERS = route("plant", "kiln", "numbers", schema=Schema.int())
COUNTS = route("plant", "kiln", "counts", schema=Schema.int())
ASK = route("plant", "kiln", "ask", schema=Schema.bool())

BATCHES = [Batch(1), Batch(2), Batch(3), Batch(4)]
TIMES = [500, 9500, 600, 700]
LATE = BATCHES[2:]

Publish = Callable[[Graph, Route[Any], list[Any]], None]


def singly(graph: Graph, source: Route[Any], values: list[Any]) -> None:
    for value, time in zip(values, TIMES, strict=True):
        graph.publish(source, value, key="kiln", time=time)


def at_once(graph: Graph, source: Route[Any], values: list[Any]) -> None:
    graph.publish_many(source, values, keys=["kiln"] * len(values), times=TIMES)


each_way = pytest.mark.parametrize("publish", [singly, at_once])


def collect(graph: Graph, source: Route[Any]) -> list[Any]:
    values: list[Any] = []
    graph.observe(source, lambda event: values.append(event.value))
    return values


@each_way
def test_late_records_of_a_window_keep_their_key_and_time(publish: Publish) -> None:
    with Graph() as graph, graph.stream(SIDE) as late:
        graph.pipe(SOURCE).tumbling_window("1us", aggregate=count(), late=SIDE).into(COUNTS)
        publish(graph, SOURCE, BATCHES)
        events = [(event.value, event.key, event.time) for event in late.blocking(0)]
        assert events == [(Batch(3), "kiln", 600), (Batch(4), "kiln", 700)]
        assert graph.failures() == (0, [])


@each_way
def test_records_that_a_function_made_reach_the_late_route(publish: Publish) -> None:
    with Graph() as graph:
        late = collect(graph, SIDE)
        graph.pipe(NUMBERS).map(Batch).tumbling_window("1us", aggregate=count(), late=SIDE).into(COUNTS)
        publish(graph, NUMBERS, [1, 2, 3, 4])
        assert late == LATE


@each_way
def test_late_records_of_both_sides_of_a_join_reach_their_routes(publish: Publish) -> None:
    with Graph() as graph:
        left = collect(graph, SIDE)
        right = collect(graph, OTHER_SIDE)
        graph.pipe(SOURCE).interval_join(OTHER, "10ns", lambda _, __: 1, late=(SIDE, OTHER_SIDE)).into(COUNTS)
        graph.publish(OTHER, Batch(0), key="kiln", time=9000)
        publish(graph, SOURCE, BATCHES)
        graph.publish(OTHER, Batch(5), key="kiln", time=100)
        assert left == LATE
        assert right == [Batch(5)]


@each_way
def test_late_records_of_a_merge_reach_the_late_route(publish: Publish) -> None:
    with Graph() as graph:
        late = collect(graph, SIDE)
        graph.shapes.fan_in([SOURCE], SINK, order="timestamp", late=SIDE)
        publish(graph, SOURCE, BATCHES)
        assert late == LATE


@each_way
def test_records_that_a_capacitor_rejects_reach_their_route(publish: Publish) -> None:
    with Graph() as graph:
        rejected = collect(graph, SIDE)
        graph.capacitor(SOURCE, SINK, demand=ASK, overflow="reject", rejected=SIDE)
        publish(graph, SOURCE, BATCHES)
        assert rejected == BATCHES[1:]


@each_way
@pytest.mark.parametrize("by", ["turns", lambda batch: (batch.number - 1) % 2], ids=["turns", "function"])
def test_scattered_records_arrive_in_the_order_of_the_source(publish: Publish, by: Any) -> None:
    with Graph() as graph:
        arrived: list[tuple[str, int]] = []
        graph.observe(SIDE, lambda event: arrived.append(("first", event.value.number)))
        graph.observe(OTHER_SIDE, lambda event: arrived.append(("second", event.value.number)))
        graph.shapes.scatter(SOURCE, [SIDE, OTHER_SIDE], by=by)
        publish(graph, SOURCE, BATCHES)
        assert arrived == [("first", 1), ("second", 2), ("first", 3), ("second", 4)]


def test_a_requested_record_is_desired_before_it_is_effective() -> None:
    binding = WriteBinding.logical("plant", "kiln", "batch", schema=Schema.of(Batch))
    with Graph() as graph:
        arrived: list[tuple[str, Batch]] = []
        graph.observe(binding.desired, lambda event: arrived.append(("desired", event.value)))
        graph.observe(binding.effective, lambda event: arrived.append(("effective", event.value)))
        shadow = graph.writes.bind(binding)
        shadow.device(lambda wanted: wanted)
        shadow.request(Batch(9))
        assert arrived == [("desired", Batch(9)), ("effective", Batch(9))]
        assert graph.failures() == (0, [])


@each_way
def test_a_late_value_of_another_type_fails_alone_and_names_the_route(publish: Publish) -> None:
    def spoil(number: int) -> Any:
        return Batch(number) if number == 3 else number

    with Graph() as graph, graph.stream(COUNTS) as late:
        graph.pipe(NUMBERS).map(spoil).tumbling_window("1us", aggregate=count(), late=COUNTS).into(
            route("plant", "kiln", "windows", schema=Schema.int())
        )
        publish(graph, NUMBERS, [1, 2, 3, 4])
        assert [event.value for event in late.blocking(0)] == [4]
        total, [(_, message)] = graph.failures()
        assert total == 1
        assert "EncodeError" in message
        assert COUNTS.text in message
