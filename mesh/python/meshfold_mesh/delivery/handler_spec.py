"""`HandlerSpec`: a function that was passed to `Node.on`, with its validated options."""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeAliasType, get_args, get_origin

from meshfold_core.concurrency.async_functions import is_async
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry, plain_retry
from meshfold_core.model.route import Route
from meshfold_mesh.base.partition_key import Key

__all__ = ("HandlerSpec", "check_corrections")

CONCURRENCY_MAX: Final = 1024
BATCH_MAX: Final = 65_536
LINGER_S_MAX: Final = 3600.0


@dataclass(frozen=True, slots=True)
class HandlerSpec:
    """How a handler is called."""

    function: Callable[[Any], object]
    name: str
    is_async: bool
    #: Whether the function receives events rather than their values.
    takes_events: bool
    concurrency: int
    #: None retries indefinitely on a durable route, and makes a single attempt on a live route.
    retry: Retry | None
    #: The maximum batch size, or None if the function receives single events.
    batch: int | None
    linger_s: float
    #: The partition key.
    key_by: Key = None
    #: Whether the function also receives provisional results.
    provisional: bool = False
    #: Whether it has asked for corrections or declined them, or None for neither.
    corrections: bool | None = None

    @classmethod
    def of(
        cls,
        function: Callable[[Any], object],
        name: str,
        concurrency: int,
        retry: Retry | None,
        batch: int | None,
        linger: Duration | None,
        key_by: Key = None,
        *,
        provisional: bool = False,
        corrections: bool | None = None,
    ) -> HandlerSpec:
        """Validate the arguments of `Node.on`.

        :raises WiringError: if an argument is invalid
        """
        _check_number("concurrency", concurrency, CONCURRENCY_MAX)
        if batch is not None:
            _check_number("batch", batch, BATCH_MAX)
        elif linger is not None:
            raise WiringError(
                "linger= is the time to fill a batch, so it requires batch=",
                fix="pass batch=, too",
                item="linger",
            )
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise WiringError(
                f"{name} is a generator, so a call would not run it", fix="remove `yield`", item=name
            )
        return cls(
            function,
            name,
            is_async(function),
            _takes_events(function, name),
            concurrency,
            None if retry is None else plain_retry(retry),
            batch,
            _seconds(linger),
            key_by,
            provisional,
            check_corrections(corrections),
        )

    def require_usable_corrections(self, route: Route[Any]) -> None:
        """Raise `WiringError` if the function has asked for corrections, and could not apply them."""
        if not self.corrections:
            return
        if not route.has_history:
            what = f"{route.text} does not store its events, so it has no corrections"
            fix = 'declare the route with retention="7d"'
        elif not self.takes_events:
            what = f"{self.name} takes values, so it cannot tell which event a correction replaces"
            fix = "annotate its parameter as `Event`"
        elif self.key_by is not None:
            what = "with key_by=, a correction could reach another partition than the event that it replaces"
            fix = "publish the events with that key, and remove key_by="
        else:
            return
        raise WiringError(what, fix=fix, item="corrections")


def check_corrections(corrections: object) -> bool | None:
    """Return the argument `corrections` of a consumer. Raises `WiringError` if it is invalid."""
    if corrections is not None and not isinstance(corrections, bool):
        raise WiringError(
            f"corrections cannot be {corrections!r:.80}", fix="pass True or False", item="corrections"
        )
    return corrections


def _check_number(option: str, number: object, most: int) -> None:
    if type(number) is not int or not 1 <= number <= most:
        raise WiringError(f"a handler cannot have {option}={number!r}", fix=f"use 1 to {most}", item=option)


def _seconds(linger: Duration | None) -> float:
    seconds = to_seconds(linger or 0.0, "linger")
    if not 0 <= seconds <= LINGER_S_MAX:
        raise WiringError(
            f"a handler cannot have linger={linger!r}", fix="use at most an hour", item="linger"
        )
    return seconds


def _takes_events(function: Callable[[Any], object], name: str) -> bool:
    """Return whether the parameter is annotated as an `Event`, or as a list of them."""
    try:
        signature = inspect.signature(function, annotation_format=Format.STRING)
    except TypeError, ValueError:
        return False
    try:
        (parameter,) = signature.bind(None).arguments
    except TypeError:
        raise WiringError(
            f"{name} cannot be called with one argument",
            fix="give it one parameter for the value, the event, or a list of them",
            item=name,
        ) from None
    try:
        annotation = inspect.signature(function, eval_str=True).parameters[parameter].annotation
    except NameError, AttributeError, TypeError:
        # The annotation refers to a local name, or to one that is imported only for type checking.
        return bool(re.search(r"\bEvent\b", str(signature.parameters[parameter].annotation)))
    annotation = _without_alias(annotation)
    parts = (annotation, *map(_without_alias, get_args(annotation)))
    return any((get_origin(part) or part) is Event for part in parts)


def _without_alias(annotation: Any) -> Any:
    """Return what the name of a `type` statement stands for."""
    while isinstance(alias := get_origin(annotation) or annotation, TypeAliasType):
        annotation = alias.__value__
    return annotation
