"""An observer that is called in the turn fails if it returns a coroutine, because nobody would await it."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from meshfold.core import Graph, Schema, route

COUNTS = route("plant", "kiln", "counts", schema=Schema.int())
ATTACH: dict[str, Callable[[Graph, Callable[[Any], Any]], object]] = {
    "route": lambda graph, observer: graph.observe(COUNTS, observer),
    "pipeline": lambda graph, observer: graph.pipe(COUNTS).observe(observer),
}


async def save(value: object) -> None:
    pass


@pytest.mark.parametrize("how", ATTACH)
def test_a_returned_coroutine_is_closed_and_counted_as_a_failure(how: str) -> None:
    coroutines: list[Coroutine[Any, Any, None]] = []

    def observer(value: object) -> object:
        coroutines.append(save(value))
        return coroutines[-1]

    with Graph() as graph:
        ATTACH[how](graph, observer)
        for number in range(3):
            graph.publish(COUNTS, number)
        graph.publish(COUNTS, 3, key="kiln")
        graph.publish_many(COUNTS, [4, 5])
        total, failures = graph.failures()
    assert total == 6
    assert all("returned a coroutine" in message for _, message in failures)
    assert [inspect.getcoroutinestate(coroutine) for coroutine in coroutines] == [inspect.CORO_CLOSED] * 6


@pytest.mark.parametrize("how", ATTACH)
async def test_a_returned_task_is_no_failure(how: str) -> None:
    tasks: list[asyncio.Task[None]] = []

    def observer(value: object) -> object:
        tasks.append(asyncio.create_task(save(value)))
        return tasks[-1]

    with Graph() as graph:
        ATTACH[how](graph, observer)
        graph.publish(COUNTS, 1)
        await tasks[0]
        assert graph.failures() == (0, [])
