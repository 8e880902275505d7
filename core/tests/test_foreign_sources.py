"""Async iterators and observables feed a route. Taints mark what is sensitive."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

import pytest

from meshfold.core import Graph, Schema, Taint, route
from meshfold.core.errors import QueueFull, WiringError
from meshfold_core.concurrency import sources

numbers = route("desk", "count", "numbers", schema=Schema.int())


class Sending:
    """An observable that sends all its values when it is subscribed to, as `reactivex.of` does."""

    def __init__(self, values: Iterable[int], error: Exception | None = None, *, ends: bool = True) -> None:
        self._values = values
        self._error = error
        self._ends = ends
        self.is_disposed = False

    def subscribe(
        self,
        on_next: Callable[[int], None],
        on_error: Callable[[Exception], None],
        on_completed: Callable[[], None],
    ) -> Sending:
        for number in self._values:
            on_next(number)
        if self._error is not None:
            on_error(self._error)
        elif self._ends:
            on_completed()
        return self

    def dispose(self) -> None:
        self.is_disposed = True


async def counting() -> AsyncIterator[int]:
    for number in range(5):
        yield number


@pytest.mark.covers("M14")
@pytest.mark.parametrize("source", [counting, lambda: Sending(range(5))], ids=["iterator", "observable"])
async def test_an_async_source_feeds_a_slow_reader_without_loss(source: Callable[[], Any]) -> None:
    with Graph() as graph, graph.stream(numbers, capacity=1, overflow="block") as stream:

        async def read() -> list[int]:
            return [(await anext(stream)).value for _ in range(5)]

        assert list(await asyncio.gather(graph.afeed(numbers, source()), read())) == [5, [0, 1, 2, 3, 4]]


async def test_an_observable_is_disposed_however_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "AHEAD_MAX", 3)
    for source, error, published in (
        (Sending([1], OSError()), OSError, 1),
        (Sending(range(9)), QueueFull, 3),
        (Sending([1], ends=False), TimeoutError, 1),
    ):
        with Graph() as graph:
            with pytest.raises(error):
                async with asyncio.timeout(0 if error is TimeoutError else None):
                    await graph.afeed(numbers, source)
            assert (graph.flow.published(numbers), source.is_disposed) == (published, True)


def test_a_sensitive_value_stays_marked_until_it_is_redacted() -> None:
    masked = route("desk", "count", "masked", schema=Schema.int())
    with Graph() as graph:
        doubled = graph.pipe(numbers).map(lambda number: 2 * number)
        with pytest.raises(WiringError, match="adds PRIVACY_REDACTED"):
            doubled.repair("privacy", cleared=[Taint.PRIVACY_SENSITIVE], proof="none", by="desk").install()
        doubled.repair(
            "privacy",
            cleared=[Taint.PRIVACY_SENSITIVE],
            added=[Taint.PRIVACY_REDACTED],
            proof="only the last digit",
            by="desk",
            using=lambda number: number % 10,
        ).into(masked)
        graph.publish(numbers, 1234, taints=[Taint.PRIVACY_SENSITIVE])
        event = graph.latest(masked)
        assert event is not None and (event.value, event.taints) == (8, ["PRIVACY_REDACTED"])
