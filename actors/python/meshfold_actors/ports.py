"""Ports of actors: typed inputs and outputs, and how an actor waits for its inputs."""

import functools
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

from meshfold_actors.names import check_type
from meshfold_actors.streams.reader import ByteStream
from meshfold_core.errors import WiringError
from meshfold_core.model.crossing import FRAMES
from meshfold_core.operators.expressions import Expr
from meshfold_core.schema import Schema

__all__ = (
    "CAPACITY_EVENTS",
    "PORTS_MAX",
    "ByKey",
    "In",
    "Out",
    "Var",
    "Wait",
    "by_key",
    "check_wait",
    "ports_of",
    "schema_of",
)


#: The largest number of inputs, and of outputs, of one actor.
PORTS_MAX: Final = 64
#: How many events may wait at an input, unless it is declared with another capacity.
CAPACITY_EVENTS: Final = 256
#: The same for numbers. They need little memory, and their ticks are often so short that switching
#: threads matters.
_CAPACITY_NUMBERS: Final = 1024


@dataclass(frozen=True, slots=True)
class Var:
    """The type of a generic port. Ports of one actor whose variables have the same name have the same schema.

    The schema comes from the connections, from `Network.add(types=...)`, from `Actor.infer`,
    or else from the default.

    :param kinds: the kinds of schemas that are allowed, such as `("int", "float")`. Empty: all
    :param default: a type or a schema
    """

    name: str
    kinds: tuple[str, ...] = ()
    default: Any = Any


_schema_of_type = functools.lru_cache(maxsize=256)(Schema.of)


def schema_of(of: Any) -> Schema[Any]:
    """Return a schema, the schema of a type, or the default of a variable.

    :raises SchemaMismatch: if the type is not supported
    """
    if isinstance(of, Var):
        return schema_of(of.default)
    if of is ByteStream:
        return FRAMES
    if isinstance(of, Schema):
        return of
    return _schema_of_type(of) if of.__hash__ else Schema.of(of)


class In[T]:
    """An input of an actor.

    Declare it in the class of the actor. The port is named after the attribute, without any trailing `_`.

    :param of: the type of the values: any type that `Schema.of` accepts, a `Schema`, or a `Var`
    :param capacity: how many events may be queued here before producers block.
        The default is 1,024 for the types `float`, `int` and `bool`, and 256 for all others
    :raises SchemaMismatch: if the type is not supported
    :raises WiringError: if the capacity is below 1
    """

    def __init__(self, of: type[T] | Schema[T] | Var, *, capacity: int | None = None) -> None:
        if capacity is None:
            capacity = _CAPACITY_NUMBERS if of in (float, int, bool) else CAPACITY_EVENTS
        if capacity < 1:
            raise WiringError(
                f"an input cannot have a capacity of {capacity}", fix="use at least 1", item="capacity"
            )
        self.name = ""
        self.schema: Schema[T] = schema_of(of)
        self.of = of if isinstance(of, Var) else self.schema
        #: whether ticks read or write whole byte streams here
        self.streams = of is ByteStream
        self.capacity = capacity

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = self.name or name.removesuffix("_")

    def __repr__(self) -> str:
        return f"<In {self.name} of {self.schema.name}>"


class Out[T]:
    """An output of an actor.

    Declare it in the class of the actor. The port is named after the attribute, without any trailing `_`.

    :param of: the type of the values: any type that `Schema.of` accepts, a `Schema`, or a `Var`
    :param collapse: send only the last value that a tick emits here
    :raises SchemaMismatch: if the type is not supported
    """

    def __init__(self, of: type[T] | Schema[T] | Var, *, collapse: bool = False) -> None:
        self.name = ""
        self.schema: Schema[T] = schema_of(of)
        self.of = of if isinstance(of, Var) else self.schema
        #: whether ticks read or write whole byte streams here
        self.streams = of is ByteStream
        self.collapse = collapse

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = self.name or name.removesuffix("_")

    def __repr__(self) -> str:
        return f"<Out {self.name} of {self.schema.name}>"


@dataclass(frozen=True, slots=True)
class ByKey:
    """Wait for one event of each input with the same key. Created by `by_key`."""

    key: Expr


def by_key(key: Expr) -> ByKey:
    """Return a `wait` rule that triggers a tick once every input has an event with the same key.

    When an input exceeds its capacity, its oldest event is dropped and counted as `expired`.

    >>> class Match(Actor):
    ...     wait = by_key(value["article"])
    ...     order, offer = In(dict[str, str]), In(dict[str, str])

    :param key: an expression for the key of a value
    :raises WiringError: if it is not an expression
    """
    check_type("the key of by_key", key, Expr)
    return ByKey(key)


#: When an actor has a tick: for each event, or when all inputs have one.
Wait: TypeAlias = Literal["any", "zip", "latest"] | ByKey
_WAITS: Final = ("any", "zip", "latest")


def check_wait(wait: object, item: str) -> None:
    """Check the rule by which an actor waits.

    :param item: the name of the actor, for the error message
    :raises WiringError: if there is no such rule
    """
    if not isinstance(wait, ByKey) and wait not in _WAITS:
        raise WiringError(
            f"{item} cannot wait for {wait!r}",
            fix=f"use one of {', '.join(_WAITS)}, or by_key(...)",
            item=item,
        )


def ports_of[P: In[Any] | Out[Any]](actor: type, kind: type[P]) -> dict[str, P]:
    """Return the ports of one kind that a class declares or inherits, in the order of their declaration."""
    ports: dict[str, P] = {}
    for base in reversed(actor.__mro__):
        for name, port in vars(base).items():
            if isinstance(port, kind):
                ports[name] = port
            else:
                ports.pop(name, None)
    return {name.removesuffix("_"): port for name, port in ports.items()}
