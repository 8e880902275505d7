"""Stages of pipelines: the configuration that the engine receives, and functions with state."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Self

from meshfold.core.concurrency.async_functions import refuse_async
from meshfold.core.errors import WiringError
from meshfold.core.operators.expressions import Aggregate, Expr

if TYPE_CHECKING:
    from meshfold.core.model.route import Route

__all__ = ("Fold", "Port", "Stage", "Stateful")


@dataclass(frozen=True, slots=True)
class Port:
    """A route that feeds one port of a stage. With `replay`, the latest event of the route is an input at installation."""

    number: int
    route: Route[Any]
    replay: bool = False


@dataclass(frozen=True, slots=True)
class Stage:
    """One stage of a pipeline: an operator of the engine, or a Python function if `kind` is `foreign`.

    :param config: the settings of the operator, as plain JSON data
    :param ports: further routes that the stage reads
    :param sides: routes for side outputs, by the name of the output
    """

    kind: str
    config: Mapping[str, Any] = field(default_factory=dict[str, Any])
    ports: tuple[Port, ...] = ()
    sides: Mapping[str, Route[Any]] = field(default_factory=dict[str, "Route[Any]"])
    function: Callable[..., Any] | None = None

    def __post_init__(self) -> None:
        # Copies, so that later changes by the caller do not affect the stage.
        object.__setattr__(self, "config", _copied(dict(self.config)))
        object.__setattr__(self, "ports", tuple(self.ports))
        object.__setattr__(self, "sides", dict(self.sides))


def _copied(data: Any) -> Any:
    """Return a deep copy. It is quick for plain JSON data."""
    kind: Any = type(data)
    if kind is dict:
        return {name: _copied(part) for name, part in data.items()}
    if kind is list:
        return [*map(_copied, data)]
    return data if data is None or kind in (str, int, float, bool) else copy.deepcopy(data)


class Stateful(ABC):
    """A function with state. Each operator uses its own copy, so a pipeline can be installed several times."""

    @abstractmethod
    def fresh(self) -> Self:
        """Return a copy with the same settings and no state."""

    @abstractmethod
    def __call__(self, value: Any) -> Any:
        """Process a value and return the result."""


class Fold(Stateful):
    """A function with state: `step(state, value)` returns the next state or, with `pair`, the next state and the result.

    The state belongs to the operator that runs the function. A checkpoint restores it with the same types.

    :raises WiringError: if the initial state cannot be copied, or `step` is async
    """

    def __init__(self, step: Callable[[Any, Any], Any], initial: Any, *, pair: bool) -> None:
        refuse_async(step)
        self._step = step
        try:
            self._initial = copy.deepcopy(initial)
            self._state = copy.deepcopy(initial)
        except Exception as error:
            raise WiringError(
                f"the initial state of {getattr(step, '__qualname__', step)} cannot be copied: {error}",
                fix="use a value that copy.deepcopy can copy, because each operator has its own state",
                item="state",
            ) from error
        self._type = type(initial)
        self._pair = pair
        self.__qualname__ = getattr(step, "__qualname__", type(step).__name__)

    def __call__(self, value: Any) -> Any:
        if self._pair:
            # One assignment, so that a step that raises leaves the state unchanged.
            self._state, result = self._step(self._state, value)
            return result
        self._state = self._step(self._state, value)
        return self._state

    def fresh(self) -> Self:
        """Return the same function with the initial state."""
        return type(self)(self._step, self._initial, pair=self._pair)

    def save(self) -> bytes:
        """Return the state as bytes.

        :raises WiringError: if the state contains a value that could not be restored
        """
        from meshfold.core.operators.saved_state import save_state

        try:
            return save_state(self._state, self._type)
        except TypeError as error:
            raise WiringError(
                f"the state of {self.__qualname__} cannot be saved: {error}",
                fix="keep numbers, texts, times, arrays, dataclasses, and lists, dicts or sets of them",
                item="state",
            ) from None

    def load(self, data: bytes) -> None:
        """Replace the state by a saved one.

        :raises WiringError: if the bytes are not a saved state of this function; the state is unchanged
        """
        from meshfold.core.operators.saved_state import load_state

        try:
            self._state = load_state(data, self._type)
        except ValueError as error:
            raise WiringError(
                f"not a saved state of {self.__qualname__}: {error}",
                fix="restore a checkpoint of the same function",
                item="state",
            ) from None


def computed(
    way: str, f: Callable[..., Any] | Expr | Aggregate, kind: str, keys_max: int | None = None
) -> Stage:
    """Return the stage that runs a function, an expression or an aggregate.

    :param keys_max: the number of partition keys for which an aggregate keeps state
    :raises WiringError: if `f` cannot be called, or `keys_max` is below 1 or given without an aggregate
    """
    if keys_max is not None and not isinstance(f, Aggregate):
        raise WiringError(
            "keys_max was given without an aggregate",
            fix="leave it out: only aggregates keep state for each key",
            item="keys_max",
        )
    if keys_max is not None and keys_max < 1:
        raise WiringError(f"keys_max cannot be {keys_max}", fix="use at least 1", item="keys_max")
    if isinstance(f, Expr):
        return Stage(kind, {"expr": f.form})
    if isinstance(f, Aggregate):
        return Stage("rolling", {"aggregate": f.form, "size": f.size, "keys_max": keys_max})
    if not callable(f):
        raise WiringError(f"{f!r} cannot be called", fix="use a function or an expression", item=kind)
    return Stage("foreign", {"way": way}, function=f)


def combined(combine: Callable[..., Any] | Expr | None) -> tuple[Stage, ...]:
    """Return the stage that combines the two or more sides of a join.

    :param combine: a function of the values, or an expression over `value[0]`, `value[1]` and so on
    """
    if combine is None:
        return ()
    if isinstance(combine, Expr):
        return (Stage("map", {"expr": combine.form}),)
    return (Stage("foreign", {"way": "spread"}, function=combine),)
