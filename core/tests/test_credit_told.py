"""Reports about credit: the windows of edges and operators,
and cycles in which every queue waits for the next.
"""

import math
from typing import Any

import pytest

from core.tests.problems import wiring_problems
from meshfold.core import Graph, Schema, route
from meshfold.core.query import CreditRow, EdgeCreditRow
from meshfold_core.flow.connections import connections
from meshfold_core.model.policy import FlowPolicy

A = route("loop", "test", "a", schema=Schema.int())
B = route("loop", "test", "b", schema=Schema.int())
OTHER = route("loop", "test", "other", schema=Schema.int())
MARKS = route("loop", "test", "marks", schema=Schema.int())
SUMS = route("loop", "test", "sums", schema=Schema.float())


@pytest.mark.covers("M34")
def test_the_query_tells_the_credit_of_the_moment() -> None:
    graph = Graph()
    stream = graph.stream(A, capacity=4, overflow="block")
    _unread = graph.stream(OTHER, capacity=2)
    graph.publish_many(A, [1, 2, 3])

    def told() -> list[object]:
        return list(graph.query("credit_stats", route=A.text).rows)

    room, edge = told()
    assert room == CreditRow(A.text, 1)
    assert isinstance(edge, EdgeCreditRow)
    assert (edge.authority, edge.unit, edge.capacity, edge.available, edge.gate) == (
        "consumer",
        "events",
        4,
        1,
        True,
    )
    assert (edge.granted, edge.spent) == (4, 3)
    next(stream.blocking(timeout=0))
    room, edge = told()
    assert isinstance(edge, EdgeCreditRow)
    assert (room, edge.available, edge.granted) == (CreditRow(A.text, 2), 2, 5)
    everything = graph.query("credit_stats").rows
    assert {row.route for row in everything} == {A.text, OTHER.text}  # type: ignore[union-attr]


def test_the_slots_of_a_window_are_credit_that_the_watermark_gives_back() -> None:
    graph = Graph()
    graph.pipe(A).tumbling_window(
        "10ns", watermark=MARKS, items_max=4, aggregate=math.fsum, event_time=lambda item: item
    ).into(SUMS)

    def slots() -> tuple[str, int, int, int]:
        (info,) = [info for info in graph.flow.credit() if info.unit == "slots"]
        return info.authority, info.capacity, info.available, info.rejected

    assert slots() == ("window", 4, 4, 0)
    graph.publish_many(A, [1, 2, 3])
    assert slots() == ("window", 4, 1, 0)
    graph.publish_many(A, [4, 5])
    assert slots() == ("window", 4, 0, 1)
    graph.publish(MARKS, 20)
    assert slots() == ("window", 4, 4, 1)
    assert graph.replay(SUMS).events[0].value == 1 + 2 + 3 + 4
    (row,) = [row for row in graph.query("credit_stats", route=A.text).rows if isinstance(row, EdgeCreditRow)]
    assert (row.unit, row.available) == ("slots", 4)


def looped(first: Any, second: Any) -> Graph:
    """Two mailboxes in a circle: a -> one -> b -> two -> a."""
    graph = Graph()
    for name, overflow, source, sink in (("one", first, A, B), ("two", second, B, A)):
        options: dict[str, Any] = {"capacity": 2, "overflow_policy": overflow}
        box = graph.mailbox(name, schema=Schema.int(), **options)
        graph.connect(source, box)
        box.connect(sink)
    return graph


def test_a_loop_in_which_every_queue_holds_its_producers_up_is_told() -> None:
    (problem,) = wiring_problems(looped("block", "reject"))
    assert "makes its producers wait" in problem.detail
    assert all(text in problem.detail for text in (A.text, B.text, "one", "two"))
    rows = looped("block", "block").query("validate").rows
    assert any("stops when all are full" in row.detail for row in rows)  # type: ignore[union-attr]


@pytest.mark.parametrize("lossy", ["drop_oldest", "drop_newest", "latest"])
def test_one_queue_that_loses_lets_the_others_move(lossy: str) -> None:
    assert wiring_problems(looped("block", lossy)) == []
    assert wiring_problems(looped(lossy, "block")) == []


def test_operators_and_queued_connections_are_part_of_the_loop() -> None:
    graph = Graph()
    graph.pipe(A).map(lambda item: item + 1).into(B)
    graph.connect(B, A, flow=FlowPolicy(async_boundary="queued", overflow="block"))
    assert len(wiring_problems(graph)) == 1
    other = Graph()
    other.pipe(A).map(lambda item: item + 1).into(B)
    edge = other.connect(B, A, flow=FlowPolicy(async_boundary="queued", overflow="drop_newest"))
    assert wiring_problems(other) == []
    edge.close()
    assert connections(other) == {}
