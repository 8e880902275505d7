"""Compares the indexed queries and `why` with a full scan, at the end of a life."""

from collections.abc import AsyncIterator
from random import Random
from typing import Any

import meshfold as mf
from testing.tests.life.model.history import BALANCE, PIPELINE, SUMMARIES, TOTALS
from testing.tests.life.plant import OFFICE, Plant
from testing.tests.life.records import READINGS, results_of


async def query_the_store(plant: Plant) -> None:
    """Record each query of the office whose result differs from the stored readings."""
    if (node := plant.mesh.node(OFFICE)) is None or not plant.history.readings:
        return
    dice = Random(f"queries {plant.mesh.seed}")
    route = READINGS[plant.world.releases[OFFICE].schema]
    readings = list(await node.history(route))
    wrong = plant.history.wrong_queries
    if readings:
        wrong += [text async for text in _check_index(node, route, readings, dice)]
    if pipelines := [
        name for name in (BALANCE, PIPELINE, SUMMARIES, TOTALS) if name in plant.history.consumers
    ]:
        wrong += [text async for text in _check_why(node, dice.choice(pipelines), readings)]


async def _check_index(
    node: mf.Node, route: mf.Route[Any], readings: list[mf.Event[Any]], dice: Random
) -> AsyncIterator[str]:
    first = dice.choice(readings)
    until = first.time + 20 * 10**9
    selected = await node.history(route, since=first.time, until=until, key=first.key)
    expected = [event.id for event in readings if event.key == first.key and first.time <= event.time < until]
    if sorted(event.id for event in selected) != sorted(expected):
        yield f"history has {len(selected)} readings of {first.key} from {first.time}, not {len(expected)}"
    if not (await node.diagnostics.why(first.id)).stored:
        yield f"why does not find the reading {first.id}"


async def _check_why(node: mf.Node, consumer: str, readings: list[mf.Event[Any]]) -> AsyncIterator[str]:
    stored = {event.id for event in readings}
    for result in (await node.history(results_of(consumer), limit=5)).in_storage_order[-1:]:
        causes = [await node.diagnostics.why(result.id)]
        for cause in causes:
            causes += cause.causes
        expected = {result.id} | (stored & {*result.parents, result.causality})
        if missing := expected - {cause.event for cause in causes if cause.stored}:
            yield f"why misses {len(missing)} stored events for the result {result.id} of {consumer}"
