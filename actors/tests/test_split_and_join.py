"""Events that part in a network and meet again: lists of items, and pairs from two branches."""

from collections.abc import Iterator
from typing import Any

import pytest

from meshfold.actors import Network, actor, template
from meshfold.core import Graph, ManualClock


@pytest.fixture
def graph() -> Iterator[Graph]:
    with Graph(clock=ManualClock()) as made:
        yield made


@pytest.fixture
def net(graph: Graph) -> Iterator[Network]:
    with Network(graph, "desk") as made:
        yield made


def watch(graph: Graph, net: Network, port: str) -> list[tuple[str | None, Any]]:
    seen: list[tuple[str | None, Any]] = []
    graph.observe(net.route(port), lambda event: seen.append((event.key, event.value)))
    return seen


def test_collect_keeps_keys_apart(graph: Graph, net: Network) -> None:
    net.add("collect", template("collect", count=2))
    seen = watch(graph, net, "collect.out")
    net.start()
    for number, key in enumerate("abcad"):
        graph.publish(net.route("collect.in"), number, key=key)
    graph.publish(net.route("collect.flush"), 0, key="c")
    assert seen == [("a", [0, 3]), ("c", [2])]
    graph.publish(net.route("collect.flush"), 0)
    assert seen[2:] == [("b", [1]), ("d", [4])]


@actor
def inverse(item: dict[str, int]) -> float:
    return 1 / item["value"]


@pytest.mark.parametrize("run", ["inline", "thread"])
def test_gather_joins_the_items_of_each_list_and_only_those(graph: Graph, net: Network, run: Any) -> None:
    net.add("each", template("each"))
    net.add("inverse", inverse, run=run)
    net.add("gather", template("gather"))
    net.connect("each.item", "inverse.item")
    net.connect("inverse.out", "gather.in")
    net.connect("each.done", "gather.count")
    seen = watch(graph, net, "gather.out")
    net.start()
    for numbers, key in (([], "a"), ([1, 2], "a"), ([8, 0], "b"), ([4], "b")):
        graph.publish(net.route("each.in"), numbers, key=key)
    net.drain()
    assert seen == [("a", []), ("a", [1.0, 0.5]), ("b", [0.25])]


@actor
def power(a: float, b: float) -> float:
    return a * b


def test_a_pair_of_two_keys_belongs_to_neither(graph: Graph, net: Network) -> None:
    net.add("watts", power)
    seen = watch(graph, net, "watts.out")
    net.start()
    for first, second in (("a", "b"), ("a", "a"), ("a", None)):
        graph.publish(net.route("watts.a"), 2.0, key=first)
        graph.publish(net.route("watts.b"), 3.0, key=second)
    assert [key for key, _ in seen] == [None, "a", "a"]


def diamond(net: Network, join: Any, amps: Any) -> None:
    net.add("reading", template("pass"))
    net.add("volts", template("compute", expression="volts"))
    net.add("amps", amps)
    net.add("watts", join)
    net.connect("reading.out", "volts.in")
    net.connect("reading.out", "amps.in")
    net.connect("volts.out", "watts.a")
    net.connect("amps.out", "watts.b")
    net.expose("in", "reading.in")


@pytest.mark.parametrize("join", [template("multiply"), power], ids=["template", "function"])
def test_a_failed_tick_does_not_shift_later_pairs(graph: Graph, net: Network, join: Any) -> None:
    diamond(net, join, template("compute", expression="amps"))
    assert net.check() == []
    seen = watch(graph, net, "watts.out")
    net.start()
    readings = [{"amps": 7}, {"volts": 1, "amps": 1}, {"volts": 2}, {"amps": 5}, {"volts": 3, "amps": 10}]
    # More than the inputs can hold.
    for reading in readings + [{"volts": 9}, {"amps": 9}] * 300 + [{"volts": 4, "amps": 100}]:
        net.publish("in", reading)
    net.drain()
    assert [watts for _, watts in seen] == [1, 30, 400]


def test_check_warns_of_branches_that_cannot_be_paired_by_their_cause(net: Network) -> None:
    diamond(net, template("multiply"), template("delay", seconds=1))
    assert ["watts pairs its events by position" in warning for warning in net.check()] == [True]


@actor
async def halve(number: float) -> float:
    return number / 2


@actor
def negate(number: float) -> float:
    return -number


def test_a_network_reports_each_tick_if_it_is_asked_to(graph: Graph) -> None:
    with Network(graph, "desk", report_ticks=True) as net:
        net.add("native", template("add", b=1.0), types={"a": float})
        net.add("inline", negate)
        net.add("thread", negate, run="thread")
        net.add("loop", halve)
        net.start()
        inputs = {"native": "a", "inline": "number", "thread": "number", "loop": "number"}
        ids = {name: graph.publish(net.route(f"{name}.{port}"), 1.0).id for name, port in inputs.items()}
        net.drain()
        ticks = [event for event in net.events(timeout=0) if event.kind == "tick" and event.inputs]
    assert sorted((tick.actor, tick.tick) for tick in ticks) == sorted(ids.items())
