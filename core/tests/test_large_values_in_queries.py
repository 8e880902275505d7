"""A query does not decode a large value."""

from typing import Any

import numpy
import pytest

from meshfold.core import Graph, Schema, event_document, route
from meshfold.core.query import EventRow

LARGE: dict[str, tuple[Schema[Any], Any]] = {
    "bytes": (Schema.bytes(), bytes(100_000)),
    "text": (Schema.str(), "x" * 100_000),
    "list": (Schema.of(list[int]), list(range(50_000))),
    "array": (Schema.numpy("u1", (400, 400)), numpy.zeros((400, 400), "u1")),
}


@pytest.mark.parametrize("command", ["latest", "replay"])
@pytest.mark.parametrize("kind", LARGE)
def test_a_query_gives_the_size_of_a_large_value(kind: str, command: str) -> None:
    schema, value = LARGE[kind]
    frames = route("camera", "door", "frames", schema=schema)
    with Graph() as graph:
        event = graph.publish(frames, value)
        (row,) = graph.query(command, route=frames.text).rows
        assert isinstance(row, EventRow) and event.payload is not None
        assert (row.event["id"], row.event["value"]) == (event.id, None)
        assert row.event["omitted_bytes"] == len(event.payload)
        assert event_document(event)["value"] is not None
