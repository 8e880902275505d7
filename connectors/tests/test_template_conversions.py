"""A template converts its result to the schema of its output as a source converts a reading."""

import json
from typing import Any

import pytest

from connectors.tests.support.direct import declared
from meshfold.actors import Network, template
from meshfold.connectors import Setup
from meshfold.core import Graph
from meshfold_connectors.decoder import MessageDecoder

RECORD = {"code": "str", "count": "int", "on": "bool", "kg": "float?"}


def results(actor: Any, output: str, schema: Any, value: object) -> list[Any]:
    graph, sink = Graph(), declared(schema)
    found: list[Any] = []
    with Network(graph, "line") as network:
        network.add("it", actor, types={output: sink.schema})
        network.expose("in", "it.in")
        graph.observe(
            network.route(f"it.{output}"), lambda event: found.append(sink.schema.plain(event.value))
        )
        network.start()
        network.publish("in", value)
    return found


def test_the_groups_of_a_match_fill_a_record_with_numbers() -> None:
    pattern = r"(?P<code>\d+);(?P<count>\d+);(?P<on>\w+);(?P<kg>.*)"
    expected = {"code": "007", "count": 12, "on": True, "kg": 1.5}
    assert results(template("match", pattern=pattern), "groups", RECORD, "007;12;ON;1.5") == [expected]


@pytest.mark.parametrize("schema", ["float", "int", "bool"])
@pytest.mark.parametrize("value", ["21", " 21.5 ", "on", "", "x", "nan", 1, 2.0, 2.5, True])
@pytest.mark.parametrize("in_record", [False, True])
def test_a_template_and_a_source_agree(schema: Any, value: object, in_record: bool) -> None:
    if in_record:
        schema, value = {"a": f"{schema}?"}, {"a": value}
    decoder, route = MessageDecoder({"value": "it"}), declared(schema)
    decoder.bind(Setup("tested", "tested", route))
    readings = decoder.decode(json.dumps({"it": value}).encode(), "", None)
    expected = [route.schema.plain(reading.value) for reading in readings if reading.quality == "good"]
    assert results(template("compute", expression="it"), "out", schema, {"it": value}) == expected
