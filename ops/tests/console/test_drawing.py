"""The boxes of a graph have a count between any two stages."""

from typing import Any

import pytest
from msgspec import structs

import meshfold as mf
from meshfold_core.errors import DecodeError
from meshfold_core.query.rows import OperatorRow, Row
from meshfold_ops.console.drawing import Drawing
from meshfold_ops.lookup.graph_rows import WIRING

SECOND = 10**9
raw, rates, sums, late = (mf.route(f"shop/sales/{name}", float) for name in ("raw", "rates", "sums", "late"))


def rows_of(graph: mf.Graph) -> list[Row]:
    return [row for command in WIRING for row in graph.query(command).rows]


def drawing_of(graph: mf.Graph) -> Drawing:
    drawing = Drawing()
    drawing.add_graph(rows_of(graph), is_task=False)
    return drawing


def counts_of(drawing: Drawing) -> list[tuple[str, int | None, int | None, dict[str, int]]]:
    stages = [box for box in drawing.boxes.values() if box.kind == "stage"]
    return [(box.title, box.received, box.emitted, dict(box.dropped)) for box in stages]


def lines_of(drawing: Drawing) -> set[str]:
    boxes = drawing.boxes
    return {f"{boxes[line.source].title} > {boxes[line.target].title}" for line in drawing.lines.values()}


@pytest.mark.parametrize("size", [1, 5], ids=["single", "together"])
@pytest.mark.parametrize("test", [mf.value > 0, lambda value: value > 0], ids=["expression", "function"])
def test_the_events_between_a_filter_and_a_window_are_counted(size: int, test: Any) -> None:
    with mf.Graph() as graph:
        positive = graph.pipe(raw).map(mf.value * 2).filter(test)
        positive.tumbling_window("1s", aggregate=mf.sum_(), late=late).map(mf.value + 1).into(sums)
        values, times = [1.0, -1.0, 1.0, 1.0, 1.0], [at * SECOND for at in (1, 1, 2, 5, 1)]
        for at in range(0, len(values), size):
            graph.publish_many(raw, values[at : at + size], times=times[at : at + size])
        drawing = drawing_of(graph)
    assert counts_of(drawing) == [
        ("map", 5, 5, {}),
        ("filter", 5, 4, {}),
        ("window", 4, 2, {"late": 1}),
        ("map", 2, 2, {}),
    ]
    assert {"raw > map", "window > late", "map > sums"} < lines_of(drawing)
    assert drawing.watermark_ms == 4999


def test_a_node_that_does_not_count_between_stages_has_only_the_ends() -> None:
    with mf.Graph() as graph:
        graph.pipe(raw).filter(mf.value > 0).scan(mf.sum_()).into(sums)
        graph.publish_many(raw, [1.0, -1.0])
        rows = rows_of(graph)
    for stage in (stage for row in rows if isinstance(row, OperatorRow) for stage in row.stages):
        del stage["received"]
    drawing = Drawing()
    drawing.add_graph(rows, is_task=False)
    assert counts_of(drawing) == [("filter", 2, None, {}), ("scan", None, 1, {})]


def test_a_table_enters_at_its_join() -> None:
    with mf.Graph() as graph:
        graph.pipe(raw).map(mf.value * 2).lookup_join(rates, lambda left, right: left * right).into(sums)
        graph.publish(rates, 2.0, key="a")
        graph.publish_many(raw, [1.0, 2.0, 3.0], keys=["a", "a", "b"])
        drawing = drawing_of(graph)
    assert {"raw > map", "rates > lookup_join"} < lines_of(drawing)
    (first, *_), (_, received, *_), (_, _, emitted, _) = counts_of(drawing)
    assert (first, received, emitted) == ("map", 4, 2)
    assert [box.state["key"] for box in drawing.boxes.values() if box.state] == [1]


def test_a_failure_is_not_counted_as_passed() -> None:
    with mf.Graph() as graph:
        graph.pipe(raw).map(lambda value: 1 / value).map(mf.value + 1).into(sums)
        graph.publish_many(raw, [1.0, 0.0])
        drawing = drawing_of(graph)
    assert counts_of(drawing) == [("map", 2, 1, {}), ("map", 1, 1, {"failed (any stage)": 1})]


def test_an_invalid_stage_from_a_node_is_an_error() -> None:
    with mf.Graph() as graph:
        graph.pipe(raw).map(mf.value * 2).into(sums)
        (operator,) = (row for row in rows_of(graph) if isinstance(row, OperatorRow))
    with pytest.raises(DecodeError, match="invalid stage"):
        Drawing().add_graph([structs.replace(operator, stages=[{"kind": 1}])], is_task=False)
