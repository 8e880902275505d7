"""Expressions give Python's results on records, or are refused.

They compose with functions in any order, and fail over.
"""

import enum
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest

from meshfold.core import Graph, Pipeline, Schema, count, expression, field, mean, route, sum_, value
from meshfold.core.errors import WiringError


class State(enum.Enum):
    OPEN = "open"
    PAID = "paid"


@dataclass
class Order:
    id: UUID
    at: datetime
    price: Decimal
    state: State
    amount: int
    shipped: datetime | None = None


class Model(pydantic.BaseModel):
    amount: int
    at: datetime


class Renamed(msgspec.Struct, rename={"total": "amount"}):
    total: int


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
# As texts, the times are in the other order.
FIRST = Order(UUID(int=1), NOON.astimezone(timezone(timedelta(hours=9))), Decimal("9.5"), State.OPEN, 2)
SECOND = Order(UUID(int=2), NOON + timedelta(seconds=5), Decimal("100.25"), State.PAID, 4, NOON)
orders = route("shop", "sales", "orders", schema=Schema.of(Order))

Build = Callable[[Pipeline[Any]], Pipeline[Any]]
BEFORE: dict[str, Build] = {
    "nothing": lambda pipe: pipe,
    "filter": lambda pipe: pipe.filter(lambda order: order.amount > 0),
    "key_by": lambda pipe: pipe.key_by(lambda _: "all"),
    "peek": lambda pipe: pipe.peek(lambda _: None),
    "dict": lambda pipe: pipe.map(lambda order: dict(vars(order))),
    "flat_map": lambda pipe: pipe.flat_map(lambda order: [order]),
    "scan": lambda pipe: pipe.scan(lambda _, order: order, FIRST),
    "process": lambda pipe: pipe.process(lambda _, order: [order], None),
    "tuple": lambda pipe: pipe.map(lambda order: (1, order)).map(value[1]),
}
RIGHT: dict[str, tuple[Build, list[Any]]] = {
    "mean": (lambda pipe: pipe.sliding_count_window(2, aggregate=mean(of=field("amount"))), [2.0, 3.0]),
    "window": (
        lambda pipe: pipe.sliding_count_window(2, full_only=True).map(
            field(1, "amount") - field(0, "amount")
        ),
        [2],
    ),
    "decimal": (lambda pipe: pipe.map(field("price")), [FIRST.price, SECOND.price]),
    "float": (lambda pipe: pipe.map(field("price").to_float() > 50), [False, True]),
    "enum": (lambda pipe: pipe.filter(field("state") == State.PAID).map(field("state")), [State.PAID]),
    "uuid": (lambda pipe: pipe.filter(field("id") == FIRST.id).map(field("id")), [FIRST.id]),
    "later": (lambda pipe: pipe.filter(field("at") > NOON).map(field("at")), [SECOND.at]),
    "equal": (lambda pipe: pipe.map(field("at") == NOON), [True, False]),
    "null": (lambda pipe: pipe.map(expression("shipped == None")), [True, False]),
    "key": (lambda pipe: pipe.key_by(field("id")).map(count()), [1, 1]),
    "time": (lambda pipe: pipe.tumbling_window("1s", event_time=field("at"), aggregate=count()), [1]),
}
WRONG: dict[str, Build] = {
    "product": lambda pipe: pipe.map(field("price") * field("amount")),
    "order": lambda pipe: pipe.filter(field("price") > "50"),
    "sum": lambda pipe: pipe.map(sum_(of=field("price"))),
    "difference": lambda pipe: pipe.map(field("at") - 1),
    "enum": lambda pipe: pipe.filter(field("state") < "paid"),
}


def results(build: Build, *given: Order) -> tuple[list[Any], int]:
    """Return what a pipeline makes of the orders, and the number of its failures."""
    seen: list[Any] = []
    with Graph() as graph:
        operator = build(graph.pipe(orders)).observe(seen.append)
        graph.publish_many(orders, given or [FIRST, SECOND])
        return seen, operator.describe().failed


@pytest.mark.parametrize("before", BEFORE)
def test_expressions_give_the_results_of_python_behind_any_function(before: str) -> None:
    for name, (build, expected) in RIGHT.items():
        assert results(lambda pipe, build=build: build(BEFORE[before](pipe))) == (expected, 0), name  # type: ignore[misc]


@pytest.mark.parametrize("name", WRONG)
def test_what_would_be_wrong_is_refused_or_fails_where_the_type_is_not_known(name: str) -> None:
    for before in ("nothing", "filter", "peek"):
        with pytest.raises(WiringError, match="use a function"):
            WRONG[name](BEFORE[before](Graph().pipe(orders))).install()
    assert results(lambda pipe: WRONG[name](BEFORE["dict"](pipe))) == ([], 2)


def test_a_typo_is_refused_with_the_nearest_name() -> None:
    pipe = Graph().pipe(orders)
    for wrong, nearest in (
        (pipe.map(field("amout")), "amount"),
        (pipe.join_latest(orders, combine=field(1, "prize")), "price"),
        (pipe.tumbling_window("1s", event_time=field("att")), "at"),
        (pipe.filter(field("state") == "payd"), "paid"),
    ):
        with pytest.raises(WiringError, match=f"did you mean {nearest}"):
            wrong.install()


def test_functions_give_a_datetime_as_the_time_and_a_uuid_as_the_key() -> None:
    totals = route("shop", "sales", "totals", schema=Schema.int())
    with Graph() as graph:
        keyed = graph.pipe(orders).key_by(lambda order: order.id)
        keyed.tumbling_window("1s", event_time=lambda order: order.at, aggregate=count()).into(totals)
        graph.publish_many(orders, [FIRST, SECOND])
        total = graph.latest(totals)
        event = graph.publish(orders, FIRST, time=FIRST.at, key=FIRST.id)
        assert total is not None
        assert (event.key, event.time) == (str(FIRST.id), 1_767_268_800 * 10**9)
        assert (total.key, total.time) == (event.key, event.time + 10**9 - 1)
        with pytest.raises(WiringError, match="time zone"):
            graph.publish(orders, FIRST, time=NOON.replace(tzinfo=None))


def test_distinct_compares_the_results_of_a_function_by_their_values() -> None:
    seen, _ = results(lambda pipe: pipe.map(lambda order: [order.amount]).distinct(), FIRST, FIRST, SECOND)
    assert seen == [[2], [4]]


@pytest.mark.parametrize(
    "make",
    [
        lambda order: order,
        lambda order: {"amount": order.amount, "price": order.price},
        lambda order: Model.model_validate({"amount": order.amount, "at": order.at.isoformat()}),
        lambda order: Renamed(order.amount),
    ],
)
def test_a_window_of_objects_continues_in_another_graph(make: Callable[[Order], Any]) -> None:
    seen: list[Any] = []

    def install(graph: Graph) -> Any:
        pairs = graph.pipe(orders).map(make).sliding_count_window(2, full_only=True)
        return pairs.filter(field(0, "amount") < field(1, "amount")).observe(seen.append)

    with Graph() as first, Graph() as second, Graph() as third:
        operator = install(first)
        first.publish(orders, FIRST)
        for graph in (second, third):
            saved = operator.checkpoint()
            operator = install(graph)
            operator.restore(saved)
        third.publish(orders, SECOND)
    assert seen == [(make(FIRST), make(SECOND))]


def test_an_object_that_cannot_be_restored_is_named() -> None:
    with Graph() as graph:
        operator = graph.pipe(orders).map(lambda _: iter(())).sliding_count_window(2).install()
        graph.publish(orders, FIRST)
        with pytest.raises(WiringError, match="tuple_iterator cannot be restored"):
            operator.checkpoint()


@pytest.mark.parametrize("operand", [len, "price"])
def test_an_aggregate_refuses_what_is_no_expression(operand: Any) -> None:
    with pytest.raises(WiringError, match="`of` must be an expression"):
        sum_(of=operand)
