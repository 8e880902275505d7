"""Graphs can be built in any order: cycles are refused,
and every operator runs after the ones it reads from.
"""

from collections.abc import Callable
from functools import partial
from random import Random

import pytest

from meshfold.core import Graph, Schema, WiringError, route, value
from meshfold_core.kernel.edge import Edge

ROUTES = [route("order", "test", f"r{place}", schema=Schema.int()) for place in range(12)]


def reaches(edges: set[tuple[int, int]], begin: int, end: int) -> bool:
    """Whether `edges` lead from one route to another."""
    seen = {begin}
    waiting = [begin]
    while waiting:
        at = waiting.pop()
        for source, sink in edges:
            if source == at and sink not in seen:
                seen.add(sink)
                waiting.append(sink)
    return end in seen


@pytest.mark.seeds(range(60))
def test_a_cycle_is_refused_whatever_was_installed_and_removed_before(seed: int) -> None:
    random = Random(seed)
    graph = Graph()
    installed: dict[tuple[int, int], Edge] = {}
    for _ in range(60):
        source, sink = random.sample(range(len(ROUTES)), 2)
        if installed and random.random() < 0.3:
            edge = random.choice(list(installed))
            installed.pop(edge).close()
            continue
        if (source, sink) in installed:
            continue
        cycle = reaches(set(installed), sink, source)
        try:
            if random.random() < 0.5:
                made: Edge = graph.connect(ROUTES[source], ROUTES[sink])
            else:
                made = graph.pipe(ROUTES[source]).map(value + 0).into(ROUTES[sink])
        except WiringError:
            assert cycle, f"seed {seed}"
        else:
            assert not cycle, f"seed {seed}"
            installed[source, sink] = made


@pytest.mark.seeds(range(60))
def test_a_join_sees_the_whole_of_a_change_in_whatever_order_the_graph_was_installed(seed: int) -> None:
    random = Random(seed)
    graph = Graph()
    seen: list[tuple[int, int]] = []
    length = random.randint(1, 8)

    def link(place: int) -> None:
        graph.pipe(ROUTES[place]).map(value + 0).into(ROUTES[place + 1])

    def join() -> None:
        graph.pipe(ROUTES[length]).join_latest(ROUTES[0]).observe(seen.append)

    # One branch is long, the other one short; both change with each event,
    # and the join must not see half of it.
    steps: list[Callable[[], None]] = [join, *(partial(link, place) for place in range(length))]
    random.shuffle(steps)
    for step in steps:
        step()
        if random.random() < 0.2:
            graph.publish(ROUTES[11], 0)
    for number in range(1, 4):
        graph.publish(ROUTES[0], number)
    assert seen == [(1, 1), (2, 2), (3, 3)], f"seed {seed}"
