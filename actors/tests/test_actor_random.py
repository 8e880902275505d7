"""Random networks give the results of a reference, whether or not their ports are observed."""

import random
from pathlib import Path
from typing import Any

import pytest

from actors.tests.random_networks import EVENTS, build, certain, reference, shapes_of
from actors.tests.sample_actors import (
    feed,
    results,
    unexplained,
)
from meshfold.actors import (
    Network,
    actor,
)
from meshfold.core import (
    Graph,
)
from meshfold.core.stores import Keyspace
from meshfold_actors.actor import Run
from meshfold_native import edges

pytestmark = pytest.mark.slow

#: The networks of one seed, in all slow tests together.
NETWORKS = 400
MIXED: list[Run] = ["inline", "thread", "loop"]


def share(begin: float, end: float) -> range:
    return range(round(NETWORKS * begin), round(NETWORKS * end))


@pytest.mark.seeds([0])
@pytest.mark.parametrize(
    ("runs", "numbers", "stored"),
    [
        pytest.param(["inline"], range(30), False, id="inline"),
        pytest.param(MIXED, range(15), False, id="mixed"),
        pytest.param(["inline"], share(0, 0.6), False, id="many-inline", marks=pytest.mark.soak),
        pytest.param(MIXED, share(0.6, 0.975), False, id="many-mixed", marks=pytest.mark.soak),
        pytest.param(MIXED, share(0.975, 0.995), True, id="stored", marks=pytest.mark.slow),
        pytest.param([*MIXED, "process"], share(0.995, 1), False, id="processes", marks=pytest.mark.slow),
    ],
)
@pytest.mark.covers("R5", "R13", "R14")
def test_random_networks_match_the_reference(
    runs: list[Run], seed: int, numbers: range, stored: bool, tmp_path: Path
) -> None:
    with Keyspace(tmp_path / "desk.db") as store:
        for number in numbers:
            name = f"network-{seed * NETWORKS + number}"
            chance = random.Random(seed * NETWORKS + number)
            shapes = shapes_of(chance)
            with Graph() as graph, Network(graph, name, store=store if stored else None) as net:
                build(net, shapes, chance, runs)
                found = [results(graph, net, f"a{at}.out") for at in range(len(shapes))]
                for value in range(EVENTS):
                    net.publish("a0.in0", value)
                net.start()
                if chance.random() < 0.3:
                    net.close()
                    net.start()
                assert net.drain(), name
                assert certain(shapes, found) == reference(shapes), name
                assert unexplained(graph) == 0, name
                assert not any(row.counters.pending for row in edges(graph) if row.operator), name


def chain_run(seed: int, observed: bool) -> list[Any]:
    """Return all that can be seen of a chain of functions, which sometimes fail or look at the graph."""
    graph = Graph(seed=1)
    chance = random.Random(seed)
    seen = list[Any]()
    net = Network(graph, "desk")
    names = "abcd"[: 1 + seed % 4]

    def look() -> None:
        for port in (f"{name}.{own}" for name in names for own in ("value", "out")):
            events = graph.replay(net.route(port)).events
            seen.append([(e.id, e.value, e.parents, e.causality, e.taints, e.operator) for e in events])
        seen.append([row.counters.delivered for row in edges(graph) if row.kind != "observer"])

    @actor
    def step(value: float) -> float:
        seen.append(repr(value))
        luck = chance.randrange(100 if seed < 4 else 5000)
        if luck == 0:
            look()
        odd: dict[int, Any] = {1: "text", 2: 7, 3: None}
        return odd[luck] if luck in odd else value + 1 / (luck - 4)

    for at, name in enumerate(names):
        net.add(name, step)
        if at:
            net.connect(f"{names[at - 1]}.out", f"{name}.value")
    if observed:
        graph.observe(net.route(f"{names[-1]}.out"), id)
    feed(net, *map(float, range(500 if seed < 4 else 2500)), port="a.value")
    look()
    return [*seen, *net.events(0)]


@pytest.mark.seeds(range(8))
def test_ports_that_nobody_reads_have_the_same_events_once_somebody_looks(seed: int) -> None:
    assert chain_run(seed, observed=False) == chain_run(seed, observed=True)
