"""The state of an operator knows the route and the schema of each value in it."""

from dataclasses import field, make_dataclass
from typing import Any

import msgspec
import pytest

from meshfold.core import DecodeError, Graph, Route, Schema, SchemaMismatch, route
from meshfold_core.operators.graph_state import GraphState, capture_state, restore_state

Price: Any = make_dataclass("Price", [("cents", int)])
Noted: Any = make_dataclass("Price", [("cents", int), ("note", str, field(default="none"))])
Strict: Any = msgspec.defstruct("Price", [("cents", int)], forbid_unknown_fields=True)

SALES = route("shop", "sales", "sold", schema=Schema.int())
TEXTS = route("shop", "sales", "texts", schema=Schema.str())


def prices(schema: Schema[Any]) -> Route[Any]:
    return route("shop", "sales", "prices", schema=schema)


def joining(schema: Schema[Any], output: Route[Any] = TEXTS, *, before: tuple[Route[Any], ...] = ()) -> Graph:
    graph = Graph()
    for unrelated in before:
        graph.flow.declare(unrelated)
    graph.pipe(SALES).lookup_join(prices(schema), lambda _, price: repr(price)).into(output, name="priced")
    return graph


def saved_table(schema: Schema[Any], price: Any) -> GraphState:
    graph = joining(schema)
    graph.publish(prices(schema), price, key="a")
    return capture_state(graph)


def looked_up(graph: Graph, output: Route[Any] = TEXTS) -> Any:
    graph.publish(SALES, 1, key="a")
    event = graph.latest(output)
    return event and event.value


def test_a_value_keeps_its_route_in_a_program_with_other_routes() -> None:
    unrelated = tuple(route("shop", "other", name, schema=Schema.bytes()) for name in "abc")
    graph = joining(Schema.of(Price), before=unrelated)
    restore_state(graph, saved_table(Schema.of(Price), Price(500)))
    assert looked_up(graph) == "Price(cents=500)"


def test_the_table_of_a_join_is_converted() -> None:
    graph = joining(Schema.of(Strict))
    restore_state(graph, saved_table(Schema.of(Noted), Noted(500, "sale")))
    assert looked_up(graph) == "Price(cents=500)"


def test_an_output_may_change_while_the_state_has_none_of_its_values() -> None:
    output = route("shop", "sales", "texts", schema=Schema.str(version=2))
    graph = joining(Schema.of(Price), output)
    restore_state(graph, saved_table(Schema.of(Price), Price(500)))
    assert looked_up(graph, output) == "Price(cents=500)"


@pytest.mark.parametrize(
    "schema",
    [
        Schema.of(Price, version=2),
        Schema.of(Noted).accepts(Price, lambda old: Noted(old.cents // 100)),
        Schema.of(Price, version=2).accepts(Noted, lambda old: Price(old.cents // 100)),
    ],
)
def test_a_state_is_refused_if_its_values_may_mean_something_else(schema: Schema[Any]) -> None:
    graph = joining(schema)
    with pytest.raises(SchemaMismatch, match="state of priced was computed from shop/sales/prices"):
        restore_state(graph, saved_table(Schema.of(Price), Price(500)))
    assert looked_up(graph) is None


def test_a_sum_of_numbers_is_refused_with_another_unit() -> None:
    def summing(unit: str) -> Graph:
        graph = Graph()
        graph.pipe(prices(Schema.float(unit))).scan(lambda total, price: total + price, 0.0).into(
            route("shop", "sales", "total", schema=Schema.float())
        )
        return graph

    with pytest.raises(SchemaMismatch):
        restore_state(summing("euro"), capture_state(summing("cent")))


def test_the_state_of_scalars_cannot_be_kept_over_a_mapper() -> None:
    with pytest.raises(SchemaMismatch, match="omit keep_state"):
        Schema.float("euro").accepts(Schema.float("cent"), lambda cents: cents / 100, keep_state=True)


def test_a_value_that_cannot_be_converted_leaves_the_state_unchanged() -> None:
    def check(price: Any) -> None:
        if price.cents > 100:
            raise ValueError("too much")

    checked: Any = make_dataclass("Price", [("cents", float)], namespace={"__post_init__": check})
    graph = joining(Schema.of(checked))
    graph.publish(prices(Schema.of(checked)), checked(1.0), key="a")
    with pytest.raises(DecodeError, match="too much"):
        restore_state(graph, saved_table(Schema.of(Price), Price(500)))
    assert looked_up(graph) == "Price(cents=1.0)"
