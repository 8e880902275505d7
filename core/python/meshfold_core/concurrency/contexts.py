"""Gives a coroutine its own context variables, without the cost of a task."""

import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from typing import Any, cast

__all__ = ("run_in_context",)


@types.coroutine
def run_in_context[T](context: Context, work: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await a coroutine in the current task, and run each of its steps in `context` (PEP 567)."""
    resume: Callable[[Any], Any] = work.send
    value: object = None
    while True:
        try:
            awaited = context.run(resume, value)
        except StopIteration as returned:
            return cast("T", returned.value)
        finally:
            # An exception would otherwise form a reference cycle with this frame.
            value = None
        try:
            value = yield awaited
            resume = work.send
        except BaseException as error:  # noqa: BLE001 - the coroutine gets it
            value = error
            resume = work.throw
