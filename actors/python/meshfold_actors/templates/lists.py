"""Templates that build, transform and split lists."""

import json
from typing import Any, Final, Literal

import msgspec

from meshfold_actors.ports import CAPACITY_EVENTS
from meshfold_actors.templates.entry import Count, Expression, Number, Seconds
from meshfold_actors.templates.native import native
from meshfold_actors.templates.program import (
    Formula,
    Program,
    call,
    formulas,
    record,
    require,
)
from meshfold_core.durations import positive_ns
from meshfold_core.operators.expressions import (
    expression,
    field,
    value,
)

__all__ = ()

_STEPS_MAX: Final = 64


@native("in list", "item object, done int")
def each() -> Program:
    """Emits `{value, index}` for each item of a list, in order, as fast as credit allows.

    It then emits the number of items on `done`, even if that is 0.
    """
    return Program("each", window=CAPACITY_EVENTS)


@native("in any, count int", "out list", state=())
def gather(timeout: Seconds = 60.0) -> Program:
    """Collects the results derived from the items of `each` into a list, in order of arrival.

    Connect `each.done` to `count`. Events belong to the same list if they have the same key and the same root
    cause, so lists that overlap in time stay separate. A list that is still incomplete after `timeout`, for
    example because the tick for one item failed, is dropped and reported as a failure.
    """
    return Program("gather", {"wait": positive_ns(timeout, "timeout")})


@native("in any, flush pulse", "out list or array, count int", state=(), count=100, seconds=5)
def collect(count: Count = 10, seconds: Seconds | None = None) -> Program:
    """Batches the events of each key into a list, and emits the list and its length.

    A list is emitted when it reaches `count` events, on `flush`, `seconds` after its first event, and when
    the network drains. An empty list is never emitted. A `flush` with a key affects only that key. The oldest
    list is emitted early if all lists together would exceed 64 MiB or 65,536 keys. To rejoin what `each` has
    split, use `gather`.

    NumPy arrays of a fixed shape are stacked into one array with an additional leading axis. Other values
    without a JSON form become a `list[bytes]`.
    """
    return Program(
        "collect", {"count": count, "wait": seconds and positive_ns(seconds, "seconds")}, gathers=True
    )


@native("in list", "head value, tail list, count int")
def split() -> Program:
    """Emits the first item of a list, the remaining items, and the length of the whole list. An empty list
    has no `head`.
    """
    return formulas(Formula(0, value[0], when=value[0].exists()), call("tail", value), value.length())


@native("in list", "out list", do="price * 1.19")
def map_items(
    do: Expression | None = None, field_: str | None = None, to: Literal["text", "number"] | None = None
) -> Program:
    """Maps each item of a list to an expression or to one of its fields.

    `to` converts the result to a string or a float. If one item fails, the whole list fails.
    """
    require(do is None or field_ is None, "both do and field are given", "use one of them")
    made = expression("value" if do is None else do) if field_ is None else field(field_)
    return Program(
        "query_items",
        {"steps": [{"map": {None: made, "text": made.to_text(), "number": made.to_float()}[to]}]},
    )


@native("in list", "kept list, rejected list", when="value > 0")
def filter_items(when: Expression = "to_bool(value)") -> Program:
    """Splits a list into the items that match a condition and those that do not, preserving their order."""
    return Program("filter_items", {"when": expression(when)})


@native("in list", "out value", do="max")
def reduce_items(
    do: Literal["sum", "product", "min", "max", "mean", "count", "concat", "first", "last"] = "sum",
) -> Program:
    """Reduces a list to one value.

    For an empty list, `sum` is 0, `product` is 1, `count` is 0 and `concat` is an empty string. The other
    operations fail.
    """
    return formulas(call("length" if do == "count" else do, value))


class ItemOperation(msgspec.Struct, forbid_unknown_fields=True):
    """A step of `query_items`. It has one operation."""

    map: Expression | None = None
    filter: Expression | None = None
    sort: Expression | None = None
    transform: dict[str, Expression] | None = None
    group: Expression | None = None
    aggregate: Expression | None = None
    descending: bool = False

    def compiled(self) -> dict[str, Any]:
        """Return the step for the engine."""
        given = {
            name: own for name, own in msgspec.structs.asdict(self).items() if own not in (None, False, True)
        }
        require(len(given) == 1, f"a step has {len(given)} operations", "write one step for each")
        if self.transform is not None:
            return {
                "map": call(
                    "merge", value, record({name: expression(text) for name, text in self.transform.items()})
                )
            }
        if self.sort is not None:
            return {"sort": [expression(self.sort), self.descending]}
        return {name: expression(text) for name, text in given.items()}


@native("in list", "out value", steps=[{"filter": "stock > 0"}, {"sort": "price"}, {"map": "name"}])
def query_items(steps: list[ItemOperation]) -> Program:
    """Applies up to 64 steps to a list, in order. Each step is an object with one operation and its
    expression.

    - `map` replaces each item, and `filter` keeps the matching items.
    - `sort` is stable and puts missing values last. Add `descending` to reverse the order.
    - `transform` has an expression for each field that it sets.
    - `group` produces a list of `{key, items}`, in the order in which the keys first occur.
    - `aggregate` is an expression over the whole list, such as `sum(value)`.
    """
    require(len(steps) <= _STEPS_MAX, f"there are {len(steps)} steps", f"use at most {_STEPS_MAX}")
    return Program("query_items", {"steps": [step.compiled() for step in steps]})


@native("trigger pulse, params object", "out list, info object", kind="linspace", end=1, count=5)
def sequence(
    *,
    kind: Literal["range", "linspace", "repeat", "index", "grid"] = "range",
    start: Number = 0,
    end: Number = 10,
    step: Number = 1,
    count: int = 10,
    value_: Any = None,
    rows: int = 1,
    columns: int = 1,
) -> Program:
    """Emits a list of at most 1,000,000 items, and `{kind, count}`. An object on `params` emits one list with
    those parameters overridden.

    - `range` is `start + i * step`, up to but not including `end`.
    - `linspace` is `count` evenly spaced floats from `start` to `end`.
    - `repeat` is `count` copies of `value`, and `index` the first `count` ints.
    - `grid` is `{row, column}` for each cell of `rows` and `columns`, row by row.
    """
    numbers = {"start": start, "end": end, "step": step, "count": count, "rows": rows, "columns": columns}
    return Program(
        "sequence",
        json.dumps({"kind": kind, "value": value_, **numbers}, allow_nan=False, separators=(",", ":")),
    )
