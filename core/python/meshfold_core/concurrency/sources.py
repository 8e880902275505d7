"""Sources of values from other libraries: async iterators, and observables of ReactiveX."""

import contextlib
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable
from typing import Any, Final, Protocol

from meshfold_core.concurrency.iteration import Wake
from meshfold_core.errors import QueueFull, WiringError

__all__ = ("Observable", "values_of")


#: How many values of an observable may wait.
AHEAD_MAX: Final = 65_536


class Observable[T_co](Protocol):
    """An observable of ReactiveX. `subscribe` returns an object with the method `dispose`."""

    def subscribe(
        self,
        on_next: Callable[[T_co], None],
        on_error: Callable[[Exception], None],
        on_completed: Callable[[], None],
        /,
    ) -> Any:
        """Begin to call the functions."""
        ...


@contextlib.asynccontextmanager
async def values_of[T](
    source: AsyncIterable[T] | Observable[T], route: str
) -> AsyncGenerator[AsyncIterable[T]]:
    """Provide the values of a source. An observable stays subscribed for the duration of the block.

    :raises WiringError: if the source is neither an async iterable nor an observable
    """
    if isinstance(source, AsyncIterable):
        yield source
        return
    if not hasattr(source, "subscribe"):
        raise WiringError(
            f"a {type(source).__name__} is neither an async iterator nor an observable",
            fix="use `feed` for an iterable",
            item="source",
        )
    observer: _Observer[T] = _Observer(route)
    subscription = source.subscribe(observer.on_next, observer.on_error, observer.on_completed)
    try:
        yield observer
    finally:
        subscription.dispose()


class _Observer[T]:
    """Queues what an observable sends from any thread, for one task."""

    def __init__(self, route: str) -> None:
        self._route = route
        self._values: deque[T] = deque()
        self._end: Exception | None = None
        self._wake = Wake()

    def on_next(self, value: T) -> None:
        if len(self._values) >= AHEAD_MAX:
            what = f"an observable is more than {AHEAD_MAX} values ahead of {self._route}"
            self.on_error(
                QueueFull(what, fix="sample or buffer it first", route=self._route, capacity=AHEAD_MAX)
            )
        elif self._end is None:
            self._values.append(value)
            self._wake()

    def on_error(self, error: Exception) -> None:
        if self._end is None:
            self._end = error
        self._wake()

    def on_completed(self) -> None:
        self.on_error(StopAsyncIteration())

    def __aiter__(self) -> AsyncIterator[T]:
        return self

    async def __anext__(self) -> T:
        if not self._values:
            await self._wake.until(lambda: True if self._values or self._end is not None else None)
        if self._end is not None and not self._values:
            raise self._end
        return self._values.popleft()
