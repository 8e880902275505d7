"""Meshfold reads the annotations of programs, whether they are deferred or text."""

import sys
import textwrap
from types import ModuleType

import pytest

import meshfold as mf
from meshfold.actors import Network

PROGRAM = """
    from dataclasses import dataclass
    from typing import TYPE_CHECKING

    import msgspec

    import meshfold as mf
    from meshfold.actors import actor

    if TYPE_CHECKING:
        from decimal import Context

    @dataclass
    class Reading:
        place: Place
        celsius: float

    class Place(msgspec.Struct):
        hall: str

    @actor
    def celsius_of(reading: Reading) -> float:
        return reading.celsius

    events = []

    def record(event: mf.Event[float], context: Context | None = None) -> Context:
        events.append(event)
"""
#: The id that 0.5 computes for `Reading`.
READING_ID = "f9753369670d301b"


@pytest.fixture(params=["", "from __future__ import annotations\n"], ids=["deferred", "text"])
def program(request, monkeypatch):
    module = ModuleType("kiln_program")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(request.param + textwrap.dedent(PROGRAM), vars(module))  # noqa: S102 - our own text
    return module


def test_a_schema_may_name_a_later_class_and_keeps_its_id(program):
    schema = mf.Schema.of(program.Reading)
    reading = program.Reading(program.Place("north"), 870.0)
    assert schema.decode(schema.encode(reading)) == reading
    assert schema.id.hex() == READING_ID


def test_an_actor_gets_its_ports_from_its_annotations(program):
    graph = mf.Graph()
    net = Network(graph, "kiln")
    net.add("celsius", program.celsius_of)
    net.start()
    net.publish("celsius.reading", program.Reading(program.Place("north"), 870.0))
    assert graph.latest(net.route("celsius.out")).value == 870.0
    net.close()


async def test_a_handler_may_name_a_type_that_only_type_checkers_import(program, simulated_mesh):
    celsius = mf.route("kiln/thermal/celsius", float, retention="1d")
    kiln = await simulated_mesh.start("kiln")
    kiln.on(celsius, name="record")(program.record)
    await kiln.publish(celsius, 870.0)
    await simulated_mesh.until(lambda: program.events)
    assert [event.value for event in program.events] == [870.0]


type Events[T] = list[mf.Event[T]]


async def test_a_handler_may_take_its_events_by_an_alias(simulated_mesh):
    celsius = mf.route("kiln/thermal/celsius", float, retention="1d")
    kiln = await simulated_mesh.start("kiln")
    taken = []

    @kiln.on(celsius, batch=2)
    def record(events: Events[float]) -> None:
        taken.extend(event.value for event in events)

    await kiln.publish(celsius, 870.0)
    await simulated_mesh.until(lambda: taken == [870.0])
