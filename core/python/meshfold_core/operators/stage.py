"""Stages of pipelines: the configuration that the engine receives, and functions with state."""

import copy
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self

from meshfold_core.concurrency.async_functions import reject_async
from meshfold_core.errors import WiringError
from meshfold_core.operators.expressions import Aggregate, Expr
from meshfold_core.operators.layers import Piece, Rewrite, as_layer, layers_in
from meshfold_native import StageTraits, plain_scalar, stage_traits

if TYPE_CHECKING:
    from meshfold_core.model.route import Route

__all__ = (
    "EachKey",
    "Fold",
    "Port",
    "Scan",
    "Stage",
    "Stateful",
    "all_traits",
    "traits_of",
    "working_copy",
)


_ABSENT: Final = object()
_IMMUTABLE: Final = frozenset((type(None), bool, int, float, str, bytes))


@dataclass(frozen=True, slots=True)
class Port:
    """A route that feeds one port of a stage.

    With `replay`, the latest event of the route is an input at installation.
    """

    number: int
    route: Route[Any]
    replay: bool = False


@dataclass(frozen=True, slots=True)
class Stage:
    """One stage of a pipeline: an operator of the engine, or a Python function if `kind` is `foreign`.

    :param config: the settings of the operator, as plain JSON data
    :param ports: additional routes that the stage reads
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


def traits_of(kind: str, settings: Mapping[str, Any] | None) -> StageTraits | None:
    """Return the traits of a stage that is not installed. None if the engine would refuse it."""
    return _traits(kind, json.dumps(settings, default=plain_scalar))


def all_traits(stages: Sequence[Mapping[str, Any]]) -> list[StageTraits] | None:
    """Like `traits_of`, for the stages in the description of an operator."""
    traits = [own for stage in stages if (own := traits_of(stage["kind"], stage.get("with")))]
    return traits if len(traits) == len(stages) else None


@lru_cache(maxsize=1024)
def _traits(kind: str, settings: str) -> StageTraits | None:
    try:
        return stage_traits(kind, settings)
    except ValueError:
        return None


def _copied(data: Any) -> Any:
    """Return a deep copy. It is quick for plain JSON data."""
    kind: Any = type(data)
    if kind is dict:
        return {name: _copied(part) for name, part in data.items()}
    if kind is list:
        return [*map(_copied, data)]
    return data if data is None or kind in (str, int, float, bool) else copy.deepcopy(data)


class Stateful(ABC):
    """A filter with state. A pipeline uses a copy of it for each operator and each key."""

    #: whether a key gets a new copy after a period that was not measured
    restarts_after_outage: ClassVar[bool] = False

    @abstractmethod
    def fresh(self) -> Self:
        """Return a copy with the same settings and no state."""

    @abstractmethod
    def __call__(self, value: Any) -> Any:
        """Process a value and return the result."""


class EachKey(Stateful):
    """Takes a key and a value, and calls the copy of a function that belongs to the key.

    For a function that restarts after an outage, a third item says whether the value follows one.
    """

    def __init__(self, function: Stateful) -> None:
        self._function = function
        self._copies: dict[str | None, Stateful] = {}
        self.__qualname__ = type(function).__name__

    def fresh(self) -> Self:
        """Return the same function without copies."""
        return type(self)(self._function)

    def __call__(self, value: tuple[Any, ...]) -> Any:
        key = value[0]
        if key not in self._copies or (self._function.restarts_after_outage and value[2]):
            self._copies[key] = self._function.fresh()
        return self._copies[key](value[1])


def working_copy(state: Any) -> Any:
    """Return a copy of one key's state for a function to change,
    so that the state is intact if the function raises.
    """
    kind: Any = type(state)
    if kind in _IMMUTABLE:
        return state
    if kind in (list, set, dict) and _IMMUTABLE.issuperset(
        map(type, state.values() if kind is dict else state)
    ):
        return state.copy()
    return copy.deepcopy(state)


class Fold(ABC):
    """A user function with keyed state, which starts as a copy of `initial`.

    The states belong to the operator that runs the function. A checkpoint restores them with the same types.

    :raises WiringError: if the initial state cannot be copied, or `step` is async
    """

    def __init__(self, step: Callable[[Any, Any], Any], initial: Any) -> None:
        reject_async(step)
        self._step = step
        try:
            self._initial = copy.deepcopy(initial)
        except Exception as error:
            raise WiringError(
                f"the initial state of {getattr(step, '__qualname__', step)} cannot be copied: {error}",
                fix="use a value that copy.deepcopy can copy, because each key has its own state",
                item="state",
            ) from error
        self._type = type(initial)
        self._states: dict[str | None, Any] = {}
        #: the keys whose state was set or removed since `settle`. None if that may be any
        self._changed: dict[str | None, None] | None = None
        #: since the savepoint, if there is one: the earlier state of each key that has changed
        self._undo: dict[str | None, Any] | None = None
        #: the saved size of each key as of `settle`, their sum, and the sizes in the last layer
        self._sizes: dict[str | None, int] = {}
        self._size_bytes = 0
        self._layer_sizes: dict[str | None, int] | None = None
        #: the keys that the present round has yet to rewrite, and whether it begins with the next layer
        self._unwritten: list[str | None] = []
        self._begins_round = False
        self.__qualname__ = getattr(step, "__qualname__", type(step).__name__)

    def fresh(self) -> Self:
        """Return the same function without states."""
        return type(self)(self._step, self._initial)

    @abstractmethod
    def __call__(self, *arguments: Any, **named: Any) -> Any:
        """Take what the stage before it gives: the key and the value, and what else the subclass needs."""

    def _set(self, key: str | None, state: Any) -> None:
        if self._undo is not None and key not in self._undo:
            self._undo[key] = self._states.get(key, _ABSENT)
        self._states[key] = state
        if self._changed is not None:
            self._changed[key] = None

    def _remove(self, key: str | None) -> None:
        before = self._states.pop(key, _ABSENT)
        if self._undo is not None:
            self._undo.setdefault(key, before)
        if self._changed is not None:
            self._changed[key] = None

    def copy_keys(self, source: Fold, keys: Iterable[str | None]) -> None:
        """Give some keys the states that they have in another copy of the function."""
        for key in keys:
            if key in source._states:
                self._set(key, source._states[key])
            else:
                self._remove(key)

    def savepoint(self, raised: dict[str, BaseException | None]) -> None:
        """Begin to record changes, so that `roll_back` can undo them.

        :param raised: gets the exceptions that it catches meanwhile, by their messages
        """
        self._undo = {}

    def release(self) -> None:
        """Keep the changes since the savepoint."""
        self._undo = None

    def roll_back(self) -> None:
        """Undo the changes since the savepoint."""
        for key, state in (self._undo or {}).items():
            if state is _ABSENT:
                self._states.pop(key, None)
            else:
                self._states[key] = state
        self._undo = None

    def rewrite(self, rewrite: Rewrite) -> None:
        """Add the next keys of a round to the changes."""
        if (changed := self._changed) is None:
            self._unwritten = []
            return
        if rewrite.begins:
            self._unwritten = list(self._states)
            self._begins_round = True
        while self._unwritten and rewrite.spent_bytes < rewrite.budget_bytes:
            key = self._unwritten.pop()
            is_needed = key in self._states and key not in changed
            rewrite.spent_bytes += self._sizes[key] if is_needed else 1
            if is_needed:
                changed[key] = None
        rewrite.has_keys_left |= bool(self._unwritten)

    def settle(self) -> int:
        """Mark the state as saved, so that the next layer of changes starts here. Return its whole size.

        It raises the errors of `save`.
        """
        if self._layer_sizes is None:
            self.save(whole=False)
        sizes = self._layer_sizes or {}
        if self._changed is None:
            self._sizes = {}
            self._size_bytes = 0
        for key in self._changed or ():
            self._size_bytes -= self._sizes.pop(key, 0)
        self._size_bytes += sum(size - self._sizes.get(key, 0) for key, size in sizes.items())
        self._sizes |= sizes
        self._changed = {}
        self._layer_sizes = None
        self._begins_round = False
        return self._size_bytes

    def save(self, *, whole: bool = True) -> bytes:
        """Return a layer of the state: all of it, or the keys that have changed since `settle`.

        :raises WiringError: if the state contains a value that could not be restored
        """
        from meshfold_core.operators.saved_state import save_keyed_states

        states = self._states
        removed = None
        if not whole and self._changed is not None:
            removed = [key for key in self._changed if key not in states]
            states = {key: states[key] for key in self._changed if key in states}
        try:
            data, self._layer_sizes = save_keyed_states(
                removed, states, self._type, begins_round=self._begins_round
            )
        except TypeError as error:
            raise WiringError(
                f"the state of {self.__qualname__} cannot be saved: {error}",
                fix="store only numbers, strings, times, arrays, dataclasses, and lists,"
                " dicts or sets of them",
                item="state",
            ) from None
        return as_layer(data)

    def load(self, *pieces: Piece) -> None:
        """Replace the state by that of some layers.

        :raises WiringError: if the bytes are not a saved state of this function; the state is unchanged
        """
        from meshfold_core.operators.saved_state import load_state

        states: dict[str | None, Any] = {}
        unwritten: dict[str | None, None] = {}
        try:
            for layer in layers_in(*pieces):
                removed, changed, *begins_round = load_state(bytes(layer), self._type)
                if begins_round:
                    unwritten = dict.fromkeys(states)
                for key in list(states) if removed is None else removed:
                    states.pop(key, None)
                    unwritten.pop(key, None)
                states |= changed
                for key in changed if unwritten else ():
                    unwritten.pop(key, None)
        except (ValueError, TypeError) as error:
            raise WiringError(
                f"not a saved state of {self.__qualname__}: {error}",
                fix="restore a checkpoint of the same function",
                item="state",
            ) from None
        self._states = states
        self._unwritten = list(unwritten)
        self._changed = self._layer_sizes = None


class Scan(Fold):
    """`step(state, value)` returns the next state or, `with_result`, the next state and the result."""

    def __init__(self, step: Callable[[Any, Any], Any], initial: Any, *, with_result: bool) -> None:
        super().__init__(step, initial)
        self._with_result = with_result

    def fresh(self) -> Self:
        """Return the same function without states."""
        return type(self)(self._step, self._initial, with_result=self._with_result)

    def __call__(self, key: str | None, value: Any) -> Any:
        state = result = self._step(working_copy(self._states.get(key, self._initial)), value)
        if self._with_result:
            state, result = result
        self._set(key, state)
        return result


def key_limit(keys_max: int | None) -> dict[str, int | None]:
    """Return the setting that limits the keys of a stage.

    :raises WiringError: if it is below 1
    """
    if keys_max is not None and keys_max < 1:
        raise WiringError(f"keys_max cannot be {keys_max}", fix="use at least 1", item="keys_max")
    return {"keys_max": keys_max}


def computed(
    way: str, f: Callable[..., Any] | Expr | Aggregate[Any], kind: str, keys_max: int | None = None
) -> Stage:
    """Return the stage that runs a function, an expression or an aggregate.

    :param keys_max: the number of partition keys for which an aggregate keeps state
    :raises WiringError: if `f` cannot be called, or `keys_max` is below 1 or given without an aggregate
    """
    if keys_max is not None and not isinstance(f, Aggregate):
        raise WiringError(
            "keys_max was given without an aggregate",
            fix="omit it: this stage has no state",
            item="keys_max",
        )
    if isinstance(f, Expr):
        return Stage(kind, {"expr": f.form})
    if isinstance(f, Aggregate):
        if f.needs_window:
            raise WiringError(
                f"{f.what}() needs a window",
                fix=f"use tumbling_window(..., aggregate={f.what}(...))",
                item=f.what,
            )
        return Stage("rolling", {"aggregate": f.form, "size": f.size, **key_limit(keys_max)})
    if not callable(f):
        fix = 'use a function, or an expression such as field("name")'
        raise WiringError(f"{f!r} cannot be called", fix=fix, item=kind)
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
