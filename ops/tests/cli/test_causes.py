"""`why` says what it left out, and tells a node that is silent from one that has forgotten."""

from meshfold.core import Graph, Schema, route
from meshfold.core.errors import TransportTimeout
from meshfold_mesh.node.introspection.lineage_walk import ASKS_MAX, LineageWalk
from meshfold_mesh.protocol.lineage import EVENTS_MAX, Cause, filter_causes
from meshfold_ops.cli.why import cause_lines, silent_in

load, means, alarm = (route("line", "press", name, schema=Schema.int()) for name in ("load", "mean", "alarm"))


async def test_large_windows_share_the_budget_and_a_silent_node_is_asked_once() -> None:
    sensor = Graph()
    graph = Graph()
    asked = list[str]()
    windows = [
        graph.publish(means, 1, parents=[sensor.publish(load, 1) for _ in range(200)]) for _ in range(3)
    ]

    async def ask(producer: bytes, event: str, depth: int) -> Cause:
        asked.append(event)
        raise TransportTimeout("too slow")

    tree = await LineageWalk(graph, {}, lambda _: "b", ask).walk(graph.publish(alarm, 1, parents=windows).id)
    text = "\n".join(cause_lines(tree))
    assert text.count("line/press/mean") == text.count("of 200 causes") == 3 and text.count("\n") < 24
    assert sum(len(mean.causes) for mean in tree.causes) < EVENTS_MAX
    assert len(asked) == 1 and silent_in(tree) == {"b: too slow"} and "retains" not in text


async def test_a_producer_that_is_no_member_is_not_called_a_node() -> None:
    async def ask(*_: object) -> None:
        return None

    graph = Graph()
    tree = await LineageWalk(graph, {}, bytes.hex, ask).walk(graph.publish(alarm, 1).id)
    assert f"of producer {graph.producer.hex()} (its name is not known here)" in next(cause_lines(tree))


async def test_a_large_window_costs_few_queries_and_hides_no_other_route() -> None:
    sensor = Graph()
    graph = Graph()
    asked = list[str]()
    parents = [*(sensor.publish(load, 1) for _ in range(600)), sensor.publish(means, 1)]

    async def ask(producer: bytes, event: str, depth: int) -> None:
        asked.append(event)

    tree = await LineageWalk(graph, {}, lambda _: "b", ask).walk(graph.publish(alarm, 1, parents=parents).id)
    assert tree.truncated and len(asked) == ASKS_MAX + 1 and parents[-1].id in asked


async def test_an_unknown_cause_has_the_reason_that_applies() -> None:
    async def ask(*_: object) -> None:
        return None

    sensor = Graph()
    graph = Graph()
    graph.flow.declare(load)
    event = graph.publish(alarm, 1, parents=[sensor.publish(load, 1)]).id
    walk = LineageWalk(graph, {}, lambda _: "b", ask).walk
    forgotten = await walk(event)
    deep = await walk(event, depth=1)
    hidden = filter_causes(forgotten, lambda route: "alarm" in route)
    reasons = [list(cause_lines(tree))[-1] for tree in (forgotten, deep, hidden)]
    assert reasons[0].endswith("retains it)") and "too deep" in reasons[1] and "not granted" in reasons[2]
