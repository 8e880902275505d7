"""A route with placeholders has the events of all routes that match it, each with its name as the device."""

from typing import Any

import pytest

from meshfold.core import Address, Event, Graph, Schema, route, sum_
from meshfold.core.errors import SchemaMismatch, WiringError, WouldBlock
from meshfold_core.model.route_finder import RouteFinder

SPEEDS = route("{vehicle}", "gps", "speed", schema=Schema.float())
TOTALS = route("tracker", "fleet", "total", schema=Schema.float())


def test_a_placeholder_is_shown_parsed_and_filled() -> None:
    assert (SPEEDS.text, SPEEDS.placeholders) == ("{vehicle}/gps/speed", ("vehicle",))
    assert SPEEDS.addr.pattern == "read.logical.*.gps.speed.meta"
    assert Address.parse(SPEEDS.text) == Address.parse(SPEEDS.address) == SPEEDS.addr
    assert SPEEDS.of("truck-7") == route("truck-7", "gps", "speed", schema=Schema.float())
    raw = route("{site}", "kiln", "{sensor_id}", schema=Schema.float(), layer="raw")
    assert Address.parse(raw.text) == raw.addr
    assert raw.addr.device_of(raw.of("Oslo", "n°1").addr) == "Oslo/n°1"


@pytest.mark.parametrize("names", [(), ("a", "b"), (7,), ("",), ("{other}",)])
def test_names_that_do_not_fill_the_placeholders_are_refused(names: tuple[Any, ...]) -> None:
    with pytest.raises(WiringError):
        SPEEDS.of(*names)


def test_a_placeholder_needs_signed_events() -> None:
    with pytest.raises(WiringError, match="not signed"):
        route("{vehicle}", "gps", "speed", schema=Schema.float(), secrecy="group")


def test_events_keep_their_id_and_key_and_get_the_name_as_their_device() -> None:
    seen: list[Event[float]] = []
    with Graph() as graph:
        graph.flow.declare(SPEEDS.of("earlier"))
        graph.observe(SPEEDS, seen.append)
        published = [
            graph.publish(SPEEDS.of("earlier"), 1.0),
            graph.publish(SPEEDS.of("Later"), 2.0, key="somebody else"),
        ]
        graph.publish(route("earlier", "gps", "height", schema=Schema.float()), 3.0)
        graph.publish(route("earlier", "gps", "speed", schema=Schema.float(), layer="raw"), 4.0)
        assert [event.full_key for event in seen] == [("earlier", None), ("Later", "somebody else")]
        assert [(event.id, event.route) for event in seen] == [(event.id, event.route) for event in published]
        assert graph.latest_by_key(SPEEDS)["Later", "somebody else"].route == SPEEDS.of("Later")


def test_operators_keep_the_routes_apart_however_events_are_published() -> None:
    totals: list[tuple[str | None, float]] = []
    with Graph() as graph:
        graph.pipe(SPEEDS).sliding_count_window(4, full_only=True, aggregate=sum_()).into(TOTALS)
        graph.observe(TOTALS, lambda event: totals.append((event.device, event.value)))
        graph.publish_many(SPEEDS.of("a"), [1.0, 1.0])
        for _ in range(4):
            graph.publish(SPEEDS.of("b"), 10.0)
        graph.publish_many(SPEEDS.of("a"), [1.0, 1.0])
        newest = graph.latest(TOTALS)
        assert newest is not None
        assert {span[2] for span in newest.parent_ranges} == {SPEEDS.of("a").tag}
    assert totals == [("b", 40.0), ("a", 4.0)]


def test_a_full_reader_holds_up_the_publishers_of_every_match() -> None:
    with Graph() as graph, graph.stream(SPEEDS, capacity=1, overflow="block"):
        graph.publish(SPEEDS.of("a"), 1.0)
        with pytest.raises(WouldBlock):
            graph.try_publish(SPEEDS.of("b"), 2.0)


def test_a_match_with_another_schema_and_a_cycle_are_refused() -> None:
    with Graph() as graph:
        graph.flow.declare(SPEEDS)
        with pytest.raises(SchemaMismatch, match="different schemas"):
            graph.publish(route("a", "gps", "speed", schema=Schema.str()), "fast")
        with pytest.raises(WiringError, match="cycle"):
            graph.pipe(SPEEDS).map(abs).into(SPEEDS.of("tracker"))


def test_only_the_canonical_address_of_a_match_is_found() -> None:
    routes = RouteFinder([SPEEDS, TOTALS])
    truck = SPEEDS.of("truck-7")
    assert routes[truck.address] == truck
    assert (routes.given(truck), routes.given(TOTALS)) == (SPEEDS, TOTALS)
    for text in (truck.text, "read.logical._7bx_7d.gps.speed.meta", "read.logical.*.gps.speed.meta", ""):
        assert routes.get(text) is None
