"""A row whose value is None matches nothing in a `lookup_join`."""

from dataclasses import dataclass

import pytest

from meshfold.core import Graph, route, value


@dataclass
class Price:
    cents: int


USED = route("lookup/test/used", int)
PRICES = route("lookup/test/prices", Price | None)


@pytest.mark.parametrize("combine", [lambda used, price: used * price.cents, value[0] * value[1]["cents"]])
@pytest.mark.parametrize("key", ["a", None])
def test_a_deleted_row_matches_nothing_until_it_returns(combine, key):
    graph, costs = Graph(), []
    graph.pipe(USED).lookup_join(PRICES, combine).observe(costs.append)
    for price in (Price(2), None, Price(3)):
        graph.publish(PRICES, price, key=key)
        graph.publish_many(USED, [1] * 20, keys=key and [key] * 20)
    assert costs == [2] * 20 + [3] * 20


def test_the_row_without_a_key_applies_in_its_place():
    graph, found = Graph(), []
    graph.pipe(USED).lookup_join(PRICES).observe(found.append)
    graph.publish(PRICES, Price(9))
    graph.publish(PRICES, None, key="a")
    graph.publish(USED, 1, key="a")
    assert found == [(1, Price(9))]


def test_a_value_waits_beyond_a_tombstone():
    graph, found = Graph(), []
    graph.pipe(USED).lookup_join(PRICES, missing="wait", wait="1h").observe(found.append)
    graph.publish(USED, 1, key="a")
    for price in (None, Price(2)):
        graph.publish(PRICES, price, key="a")
    assert found == [(1, Price(2))]
