"""The Nexmark queries give the rows that DuckDB gives:
in one graph, and as pipelines whose nodes are killed.
"""

import random
from collections import Counter
from functools import cache, partial
from typing import Any

import pytest

from mesh.tests.support.nexmark import (
    INPUTS,
    MS,
    QUERIES,
    Leaders,
    Query,
    Record,
    Row,
    counted,
    expected,
    generate,
    leaders_of_both,
    next_day,
    publish,
)
from mesh.tests.support.simulated_consumers import Plant
from meshfold.core import Event, Graph, Route, route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


@cache
def case(size: int, seed: int) -> tuple[list[Record], dict[int, Counter[Row]]]:
    records = generate(size, seed)
    rows = expected(records)
    assert all(rows.values())
    return records, rows


@pytest.mark.parametrize("order", ["in step", "bids last", "bids first"])
@pytest.mark.parametrize("size", [1500, pytest.param(100_000, marks=pytest.mark.soak)])
def test_in_one_graph_whichever_input_is_ahead(order: str, size: int) -> None:
    records, rows = case(size, 1)
    for query in QUERIES:
        events: list[Event[Any]] = []
        with Graph() as graph:
            query.install(graph)
            graph.observe(query.output, events.append)
            if order == "in step":
                for record in records:
                    graph.publish(INPUTS[type(record)], record, time=record.ms * MS)
            else:
                for kind in INPUTS if order == "bids last" else reversed(INPUTS):
                    publish(graph, kind, records)
            graph.finish()
            assert graph.failures() == (0, []), query.name
        assert counted(query.rows(events)) == rows[query.number], query.name


def declare_in_partitions(node: Node, query: Query, partitions: int) -> None:
    declare = node.pipeline(query.name, key_by=dict(query.keys), partitions=partitions)
    if query.number != 5:
        declare(query.install)
        return
    # The leaders among all auctions need a second key: the window.
    shares: Route[Leaders] = route("plant", "nexmark", "shares", schema=query.output.schema, retention="7d")
    declare(lambda graph: query.pipeline(graph).into(shares))
    node.pipeline("leaders", failover=True)(
        lambda graph: graph.pipe(shares).scan(leaders_of_both, Leaders()).into(query.output)
    )


def declare_all(partitions: int, node: Node) -> None:
    for query in QUERIES:
        if partitions:
            declare_in_partitions(node, query, partitions)
        else:
            node.pipeline(query.name, failover=True)(query.install)


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("partitions", "size", "kills", "seed"),
    [
        pytest.param(0, 400, 1, 2, marks=pytest.mark.slow),
        pytest.param(2, 400, 1, 2, marks=pytest.mark.slow),
        *(pytest.param(partitions, 5000, 4, 3, marks=pytest.mark.soak) for partitions in (0, 4)),
    ],
)
async def test_as_a_failover_pipeline_under_kills(
    simulated_mesh: SimulatedMesh, partitions: int, size: int, kills: int, seed: int
) -> None:
    mesh = simulated_mesh
    dice = random.Random(seed)
    records, rows = case(size, seed)
    records = [*records, *next_day(records)]
    rows = rows | {number: more for number, more in expected(records).items() if number < 2}
    plant = await Plant.start(mesh)
    events: dict[int, list[Event[Any]]] = {query.number: [] for query in QUERIES}
    for query in QUERIES:
        plant.source.bridge.graph.observe(query.output, events[query.number].append)
        plant.source.bridge.read(query.output, since="first")
    for source in INPUTS.values():
        await plant.source.bridge.share(source).ready()
    await plant.workers(*[partial(declare_all, partitions)] * 2)

    share = len(records) // (kills + 1) + 1
    for round_ in range(kills + 1):
        before = {number: len(results) for number, results in events.items()}
        for kind in dice.sample(list(INPUTS), len(INPUTS)):
            publish(plant.source.bridge.graph, kind, records[round_ * share :][:share])
        if round_ < kills:
            # By then the tasks have a state, and some are in the middle of their input.
            await mesh.until(partial(lambda known: len(events[5]) > known, before[5]), 120)
            worker = f"w{round_ % 2 + 1}"
            mesh.kill(worker)
            await mesh.restart(worker)

    def is_complete(query: Query) -> bool:
        return counted(query.rows(events[query.number])) >= rows[query.number]

    for _ in range(120):
        await mesh.advance(1)
        if all(map(is_complete, QUERIES)):
            break
    await mesh.advance(1)
    for query in QUERIES:
        assert counted(query.rows(events[query.number])) == rows[query.number], query.name
