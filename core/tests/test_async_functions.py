"""An async function is awaited or refused, and a coroutine that nobody would await is a failure."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from core.tests.waiting import until
from meshfold.core import Graph, Retry, Schema, route
from meshfold.core.errors import WiringError
from meshfold.core.sensors import ManagedRunLoop
from meshfold_core.middleware import Layer, Middleware
from meshfold_core.operators.pipeline import Pipeline

AMOUNTS = route("shop", "sales", "amount", schema=Schema.int())
APPROVED = route("shop", "sales", "approved", schema=Schema.int())
WAIT_S = 60.0


class Table:
    def __init__(self) -> None:
        self.written = asyncio.Event()

    async def __call__(self, *_: object) -> None:
        self.written.set()


FORMS: dict[str, Callable[[Table], Any]] = {
    "object": lambda table: table,
    "method": lambda table: table.__call__,
    "partial": lambda table: partial(table, "sales"),
}
USES: dict[str, Callable[[Pipeline[int], Any], object]] = {
    "map": lambda pipe, f: pipe.map(f).into(APPROVED),
    "filter": lambda pipe, f: pipe.filter(f).into(APPROVED),
    "flat_map": lambda pipe, f: pipe.flat_map(f).into(APPROVED),
    "peek": lambda pipe, f: pipe.peek(f).into(APPROVED),
    "scan": lambda pipe, f: pipe.scan(f, 0).into(APPROVED),
    "combine": lambda pipe, f: pipe.lookup_join(APPROVED, f).install(),
    "observe": lambda pipe, f: pipe.observe(f),
}


@pytest.mark.parametrize("form", FORMS)
async def test_an_async_observer_is_awaited_in_any_form(form: str) -> None:
    table = Table()
    async with Graph() as graph, asyncio.timeout(WAIT_S):
        graph.observe(AMOUNTS, FORMS[form](table))
        graph.publish(AMOUNTS, 7)
        await table.written.wait()


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("use", USES)
def test_a_pipeline_refuses_an_async_function(use: str, form: str) -> None:
    with Graph() as graph:
        with pytest.raises(WiringError, match="is async"):
            USES[use](graph.pipe(AMOUNTS), FORMS[form](Table()))
        assert not graph.flow.edges()


def test_middleware_refuses_an_async_observer() -> None:
    with Graph() as graph, pytest.raises(WiringError, match="is async"):
        Layer(graph, Middleware()).observe(AMOUNTS, Table())


@pytest.mark.parametrize(
    "how", ["direct", "derived", "pipeline", "queued", "batch", "async", "peek", "middleware"]
)
async def test_a_function_that_returns_a_coroutine_has_failed(how: str) -> None:
    table = Table()

    def forgets(item: object) -> object:
        return table(item)

    async def forgets_too(item: object) -> object:
        return table(item)

    attach: dict[str, Callable[[Graph], object]] = {
        "direct": lambda graph: graph.observe(AMOUNTS, forgets),
        "derived": lambda graph: (graph.pipe(AMOUNTS).into(APPROVED), graph.observe(APPROVED, forgets)),
        "pipeline": lambda graph: graph.pipe(AMOUNTS).observe(forgets),
        "queued": lambda graph: graph.observe(AMOUNTS, forgets, capacity=4),
        "batch": lambda graph: graph.observe(AMOUNTS, forgets, batch=True),
        "async": lambda graph: graph.observe(AMOUNTS, forgets_too),
        "peek": lambda graph: graph.pipe(AMOUNTS).peek(forgets).into(APPROVED),
        "middleware": lambda graph: Layer(graph, Middleware()).observe(AMOUNTS, forgets),
    }
    with Graph() as graph:
        attach[how](graph)
        graph.publish(AMOUNTS, 7)
        await asyncio.to_thread(until, lambda: graph.failures()[0])
        _, ((_, error),) = graph.failures()
        assert "returned a coroutine" in error


class AsyncHook(Middleware):
    async def deliver(self, event: Any, call_next: Any) -> Any:
        return call_next(event)


PLACES: dict[str, Callable[[Graph, Any], object]] = {
    "mapper": lambda _, function: Schema.int(version=2).accepts(Schema.int(), function),
    "run loop": lambda _, function: ManagedRunLoop(function, 1.0),
    "retry": lambda _, function: Retry(1).call(function),
    "audit": lambda graph, function: graph.access.audit_to(function),
    "tap": lambda graph, function: graph.links.tap(AMOUNTS, on_ready=function),
    "hook": lambda graph, _: Layer(graph, AsyncHook()),
}


@pytest.mark.parametrize("place", PLACES)
def test_a_place_that_cannot_await_refuses_an_async_function(place: str) -> None:
    with Graph() as graph, pytest.raises(WiringError, match="is async"):
        PLACES[place](graph, Table())
