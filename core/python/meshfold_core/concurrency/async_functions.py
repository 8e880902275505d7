"""Detection of async functions, so that no coroutine is created and then never awaited."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from meshfold_core.errors import WiringError

__all__ = ("is_async", "reject_async", "require_plain")

_OBSERVE_A_ROUTE: Final = (
    "use a plain function, or end the pipeline with `into(route)` and pass the async function to"
    " `graph.observe`"
)


def is_async(function: Callable[..., Any]) -> bool:
    """Return whether a function is an `async def`, an object with an `async def __call__`,
    or a `partial` of these.
    """
    while isinstance(function, partial):
        function = function.func
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def reject_async(function: Callable[..., Any], user: str = "a pipeline", fix: str = _OBSERVE_A_ROUTE) -> None:
    """Raise `WiringError` if a function is async.

    :param user: what would call the function, for the error message
    """
    if is_async(function):
        name = getattr(function, "__qualname__", type(function).__name__)
        raise WiringError(f"{name} is async, and {user} cannot await it", fix=fix, item=name)


def require_plain(user: str, *functions: object) -> None:
    """Raise `WiringError` if one of the arguments is an async function.

    Arguments that are not callable are ignored.

    :param user: what would call them, for the error message
    """
    for function in filter(callable, functions):
        reject_async(function, user, "use a plain function")
