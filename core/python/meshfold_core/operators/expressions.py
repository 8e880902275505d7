"""Expressions and aggregates that the engine evaluates without the GIL.

`field("temp") > 30` only describes a comparison; Python computes nothing. Expressions follow Python's
arithmetic rules. An expression that does not match the route's type is rejected at installation. At run time,
a division by zero or a 64-bit integer overflow fails only that event, and is counted like an exception.
"""

import datetime
import enum
import math
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias, Union, cast
from uuid import UUID

from meshfold_core.durations import unbounded_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.keys import plain_key
from meshfold_core.operators.expression_form import apply
from meshfold_native import plain_scalar

__all__ = (
    "Aggregate",
    "Choice",
    "Expr",
    "Ranking",
    "Rounding",
    "count",
    "device",
    "ema",
    "event_labels",
    "event_time",
    "expression",
    "field",
    "first",
    "form_of",
    "greatest",
    "if_else",
    "increase",
    "key",
    "last",
    "least",
    "max_",
    "max_by",
    "mean",
    "min_",
    "min_by",
    "quantile",
    "std",
    "struct",
    "sum_",
    "time_weighted_mean",
    "top",
    "value",
)

Operand: TypeAlias = Union["Expr", int, float, str, bool, None, datetime.date, UUID, enum.Enum]
Rounding: TypeAlias = Literal["even", "away", "up", "down", "zero"]


class Expr:
    """A value that the engine computes from each event.

    Combine expressions with `+ - * / // % **`, comparisons, and `& | ~` for and, or, not. Functions are
    methods: `value.sqrt()`.

    The result is the one that Python gives for the same operation. If Python would raise, or the result is a
    complex number or an int beyond 64 bits, the event is counted as failed. `&`, `|` and `~` accept only
    bools.

    None is the null of SQL, and so is an operand that is an absent field: arithmetic, ordering and functions
    give None, and a filter discards the event. `==` and `!=` compare None as Python does.

    >>> operator = graph.pipe(celsius).filter((value > 20.0) & (value < 100.0)).into(mirror)
    >>> numbers = graph.publish_many(celsius, [21.0, 900.0])
    >>> graph.latest(mirror).value
    21.0
    """

    __slots__ = ("_form",)
    # Makes NumPy scalars use the reflected operators of this class.
    __array_ufunc__ = None
    __hash__ = None  # type: ignore[assignment] # == returns an expression, so no hash can agree with it

    def __init__(self, form: Any) -> None:
        self._form = form

    @property
    def form(self) -> Any:
        """The expression as plain JSON data."""
        return self._form

    @property
    def text(self) -> str:
        """The expression as a string that `expression` accepts."""
        from meshfold_core.operators.expression_text import unparse

        return unparse(self._form)

    def _op(self, name: str, *others: Operand) -> Expr:
        return Expr(apply(name, self._form, *(form_of(other) for other in others)))

    def _reversed(self, name: str, other: Operand) -> Expr:
        return Expr(apply(name, form_of(other), self._form))

    def __add__(self, other: Operand) -> Expr:
        return self._op("+", other)

    def __radd__(self, other: Operand) -> Expr:
        return self._reversed("+", other)

    def __sub__(self, other: Operand) -> Expr:
        return self._op("-", other)

    def __rsub__(self, other: Operand) -> Expr:
        return self._reversed("-", other)

    def __mul__(self, other: Operand) -> Expr:
        return self._op("*", other)

    def __rmul__(self, other: Operand) -> Expr:
        return self._reversed("*", other)

    def __truediv__(self, other: Operand) -> Expr:
        return self._op("/", other)

    def __rtruediv__(self, other: Operand) -> Expr:
        return self._reversed("/", other)

    def __floordiv__(self, other: Operand) -> Expr:
        return self._op("//", other)

    def __rfloordiv__(self, other: Operand) -> Expr:
        return self._reversed("//", other)

    def __mod__(self, other: Operand) -> Expr:
        return self._op("%", other)

    def __rmod__(self, other: Operand) -> Expr:
        return self._reversed("%", other)

    def __pow__(self, other: Operand) -> Expr:
        return self._op("**", other)

    def __rpow__(self, other: Operand) -> Expr:
        return self._reversed("**", other)

    def __neg__(self) -> Expr:
        return self._op("neg")

    def __abs__(self) -> Expr:
        return self._op("abs")

    def __lt__(self, other: Operand) -> Expr:
        return self._op("<", other)

    def __le__(self, other: Operand) -> Expr:
        return self._op("<=", other)

    def __gt__(self, other: Operand) -> Expr:
        return self._op(">", other)

    def __ge__(self, other: Operand) -> Expr:
        return self._op(">=", other)

    def __eq__(self, other: object) -> Expr:  # type: ignore[override] # a description of the comparison
        return self._op("==", other)  # type: ignore[arg-type] # form_of rejects what is no operand

    def __ne__(self, other: object) -> Expr:  # type: ignore[override] # a description of the comparison
        return self._op("!=", other)  # type: ignore[arg-type] # form_of rejects what is no operand

    def __and__(self, other: Operand) -> Expr:
        return self._op("and", other)

    def __rand__(self, other: Operand) -> Expr:
        return self._reversed("and", other)

    def __or__(self, other: Operand) -> Expr:
        return self._op("or", other)

    def __ror__(self, other: Operand) -> Expr:
        return self._reversed("or", other)

    def __invert__(self) -> Expr:
        return self._op("not")

    def __getitem__(self, step: str | int) -> Expr:
        """Select a nested field, or an item of a list or of a join's result.

        :raises WiringError: if the expression is not a field or `value`
        """
        if isinstance(self._form, dict) and "field" in self._form:
            return Expr({"field": [*self._form["field"], step]})
        if self._form == value.form:
            return Expr({"field": [step]})
        raise WiringError(
            "only fields and `value` can be indexed", fix="write field('a', 'b')", item="expression"
        )

    # Numbers

    def sqrt(self) -> Expr:
        """The square root. A negative number fails the event."""
        return self._op("sqrt")

    def sin(self) -> Expr:
        """The sine of an angle in radians."""
        return self._op("sin")

    def cos(self) -> Expr:
        """The cosine of an angle in radians."""
        return self._op("cos")

    def atan2(self, x: Operand) -> Expr:
        """The angle of the point with this y and that x, in radians from -pi to pi."""
        return self._op("atan2", x)

    def floor(self) -> Expr:
        """The greatest int that is not above the number."""
        return self._op("floor")

    def ceil(self) -> Expr:
        """The least int that is not below the number."""
        return self._op("ceil")

    def trunc(self) -> Expr:
        """The number truncated to an int."""
        return self._op("trunc")

    def round(self, digits: int | None = None, to: Rounding = "even") -> Expr:
        """The rounded number.

        :param digits: the number of decimal digits to keep. With None, the result is an int
        :param to: `even` is Python's `round`. `away` rounds ties away from zero. `up`, `down` and `zero`
            always round in that direction. All modes except `even` use the printed decimal form of a float,
            so 2.675 counts as a tie
        """
        return self._op("round", digits, to)

    # Strings, lists and objects

    def exists(self) -> Expr:
        """Whether the field is present, even if it is null."""
        return self._op("exists")

    def length(self) -> Expr:
        """The number of characters, bytes, items or fields."""
        return self._op("length")

    def lower(self) -> Expr:
        """The string in lower case."""
        return self._op("lower")

    def upper(self) -> Expr:
        """The string in upper case."""
        return self._op("upper")

    def contains(self, part: Operand) -> Expr:
        """Whether a string contains this substring, a list this item, or an object this field."""
        return self._op("contains", part)

    def starts_with(self, prefix: Expr | str) -> Expr:
        """Whether the string starts with `prefix`."""
        return self._op("starts_with", prefix)

    def ends_with(self, suffix: Expr | str) -> Expr:
        """Whether the string ends with `suffix`."""
        return self._op("ends_with", suffix)

    def one_of(self, choice: Operand, *others: Operand) -> Expr:
        """Whether the value equals one of the choices."""
        return self._op("one_of", choice, *others)

    # Conversions

    def to_int(self) -> Expr:
        """A string parsed as an int, or a number truncated to an int."""
        return self._op("to_int")

    def to_float(self) -> Expr:
        """A string or number converted to a float."""
        return self._op("to_float")

    def to_ns(self) -> Expr:
        """A `datetime`, or an ISO 8601 string with a time zone, as ns since 1970 UTC."""
        return self._op("to_ns")

    def to_bool(self) -> Expr:
        """False for None, zero and empty values, and true otherwise."""
        return self._op("to_bool")

    def to_text(self) -> Expr:
        """The value as a string: bytes are decoded as UTF-8, None stays None, and others become JSON."""
        return self._op("to_text")

    # Aggregates over the items of a list

    def sum(self) -> Expr:
        """The exact sum of a list, rounded once. 0 if it is empty."""
        return self._op("sum")

    def product(self) -> Expr:
        """The product of a list. 1 if it is empty."""
        return self._op("product")

    def min(self) -> Expr:
        """The least number of a list. An empty list fails the event."""
        return self._op("min")

    def max(self) -> Expr:
        """The greatest number of a list. An empty list fails the event."""
        return self._op("max")

    def mean(self) -> Expr:
        """The mean of a list. An empty list fails the event."""
        return self._op("mean")

    def median(self) -> Expr:
        """The median of a list. An empty list fails the event."""
        return self._op("median")

    def std(self) -> Expr:
        """The population standard deviation of a list. An empty list fails the event."""
        return self._op("std")

    def first(self) -> Expr:
        """The first item of a list. An empty list fails the event."""
        return self._op("first")

    def last(self) -> Expr:
        """The last item of a list. An empty list fails the event."""
        return self._op("last")

    def __bool__(self) -> bool:
        raise WiringError(
            "an expression has no truth value until the engine evaluates it for an event",
            fix="use & | ~ instead of and, or, not, and write a < b < c as (a < b) & (b < c)",
            item="expression",
        )

    def __repr__(self) -> str:
        return f"<Expr {self.text}>"


def form_of(operand: object) -> Any:
    """Return an expression or a constant as plain JSON data. Raises `WiringError` for anything else."""
    if isinstance(operand, Expr):
        return operand.form
    if isinstance(operand, datetime.datetime):
        operand = unbounded_ns(operand, "a time in an expression")
    operand = plain_key(operand)
    if (scalar := plain_scalar(operand)) is not None:
        operand = scalar
    if isinstance(operand, float) and not math.isfinite(operand):
        return {"float": str(float(operand))}
    if isinstance(operand, int) and not -(1 << 63) <= operand < 1 << 63:
        raise WiringError(
            f"the int {operand:#x} in an expression has more than 64 bits",
            fix="use a float",
            item="expression",
        )
    if operand is None or isinstance(operand, bool | int | float | str):
        return operand
    raise WiringError(
        f"an expression cannot contain a {type(operand).__name__}",
        fix="use an expression, a number, a string, a bool, None, a date, a datetime,"
        " a UUID or a member of an enum",
        item="expression",
    )


def expression(text: str) -> Expr:
    """Parse a string into an expression.

    The syntax is a subset of Python, but the string is never executed as Python. The names `value`, `key`,
    `event_device` and `event_time` refer to the event, and all other names are fields of the value.
    `docs/reference/expressions.md` lists the available functions.

    >>> operator = graph.pipe(celsius).map(expression("round(value * 1.8 + 32, 1)")).into(fahrenheit)
    >>> event = graph.publish(celsius, 21.3)
    >>> graph.latest(fahrenheit).value
    70.3

    :raises WiringError: if the string is not an expression, has more than 16,384 characters or more than 64
        levels. The message shows the position, which is also in the fields `line` and `column`
    """
    from meshfold_core.operators.expression_text import parse

    return Expr(parse(text))


def if_else(condition: Expr, then: Operand, otherwise: Operand) -> Expr:
    """Return a conditional expression. Only the selected branch is evaluated."""
    return Expr(apply("if_else", form_of(condition), form_of(then), form_of(otherwise)))


def struct(**fields: Operand) -> Expr:
    """Return an expression that builds a record, as `struct` does in Spark SQL and Polars.

    The result is a dict. At the end of a pipeline, it fills the record type of the route.

    >>> both = struct(celsius=value, fahrenheit=value * 1.8 + 32)
    >>> with graph.pipe(celsius).map(both).stream() as records:
    ...     event = graph.publish(celsius, 20.0)
    ...     list(records.blocking(timeout=0))
    [{'celsius': 20.0, 'fahrenheit': 68.0}]

    :param fields: an expression or a constant for each field
    :raises WiringError: for any other value
    """
    return Expr(apply("object", *(form_of(part) for pair in fields.items() for part in pair)))


def field(*path: str | int) -> Expr:
    """Return an expression for a field of a JSON value.

    The path consists of field names and list indexes: `field("axes", 0)`.

    >>> readings = route("kiln-7", "thermal", "readings", schema=Schema.json(dict[str, float]))
    >>> operator = graph.pipe(readings).map(field("celsius")).into(celsius)
    >>> event = graph.publish(readings, {"celsius": 21.5})
    >>> graph.latest(celsius).value
    21.5


    :raises WiringError: without a path
    """
    if not path:
        raise WiringError("field() needs a path", fix="name the field: field('temp')", item="expression")
    return Expr({"field": list(path)})


#: The value of the event.
value: Final = Expr({"value": True})
#: The key of the event, such as the name of a tag.
key: Final = Expr({"key": True})
#: The device of the event, such as the name that fills a placeholder of its route.
device: Final = Expr({"device": True})
#: The event time of the event in ns.
event_time: Final = Expr({"time": True})
#: The labels of the event, as a list. `event_labels.contains("motion")` needs no payload.
event_labels: Final = Expr({"labels": True})


def least(a: Operand, b: Operand) -> Expr:
    """Return an expression for the smaller of two values."""
    return Expr(apply("min", form_of(a), form_of(b)))


def greatest(a: Operand, b: Operand) -> Expr:
    """Return an expression for the greater of two values."""
    return Expr(apply("max", form_of(a), form_of(b)))


@dataclass(frozen=True, slots=True)
class Aggregate[R_co]:
    """A result computed over several events: the last `size`, all so far, or those of a window.

    Created by `mean`, `count` and so on.

    All aggregates follow the same rules:

    - None, NaN and an absent field are missing values, and are left out. The event still counts for the other
      aggregates of its window, and for `size`.
    - Without values, `count` and `sum_` are 0, and the others None. In place of None they are NaN on a route
      of `float`, and if the input is a plain number and the result is not part of a record or of JSON.
    - A bool counts as 0 or 1.
    - Infinities are numbers. Their sum, mean and so on follow IEEE 754.
    - A result depends only on the values in its window.
    - `sum_`, `min_`, `max_`, `first` and `last` of ints are exact ints. A sum beyond 64 bits fails that
      event.
    """

    what: str
    size: int | None = None
    of: Expr | None = None
    q: float | None = None
    alpha: float | None = None
    by: Expr | None = None
    ties: bool = False

    def __post_init__(self) -> None:
        size = cast("object", self.size)
        if isinstance(size, str | Expr) or callable(size):
            raise WiringError(
                f"the `size` of an aggregate is a number of events, not {size!r:.80}",
                fix='select a field with of=field("name"), or a period with `tumbling_window`',
                item="size",
            )
        given: dict[str, object] = {"of": self.of, "by": self.by}
        for name, operand in given.items():
            if operand is not None and not isinstance(operand, Expr):
                raise WiringError(
                    f"`{name}` must be an expression, not {operand!r}",
                    fix='pass one such as field("price"), or pass the window a function as its `aggregate`',
                    item=name,
                )

    @property
    def needs_window(self) -> bool:
        """Whether only a window can compute it."""
        return self.by is not None or self.what in ("increase", "time_weighted_mean")

    @property
    def form(self) -> dict[str, Any]:
        """The aggregate as plain JSON data. It does not say over how many events it is computed."""
        form: dict[str, Any] = {"what": self.what}
        if self.of is not None:
            form["of"] = self.of.form
        if self.q is not None:
            form["q"] = self.q
        if self.alpha is not None:
            form["alpha"] = self.alpha
        if self.by is not None:
            form |= {"by": self.by.form, "n": self.size, "ties": self.ties}
        return form


class Choice(Aggregate[Any]):
    """An aggregate whose result is one of the values."""

    __slots__ = ()


class Ranking(Aggregate[Any]):
    """An aggregate whose result is a tuple of some of the values."""

    __slots__ = ()


def mean(size: int | None = None, *, of: Expr | None = None) -> Aggregate[float]:
    """The mean, a float.

    >>> with graph.pipe(celsius).map(mean(2)).stream() as means:
    ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0])
    ...     list(means.blocking(timeout=0))
    [20.0, 20.5, 21.5]

    :param size: the number of most recent values. None means all values so far, or all values in the window.
        This applies to all aggregates
    :param of: an expression for the number to aggregate. The default is the value itself. This applies to all
        aggregates
    """
    return Aggregate("mean", size, of)


def sum_(size: int | None = None, *, of: Expr | None = None) -> Aggregate[Any]:
    """The sum of the values, or of one field: `sum_(of=field("amount"))`. See `mean` for the parameters."""
    return Aggregate("sum", size, of)


def min_(size: int | None = None, *, of: Expr | None = None) -> Aggregate[Any]:
    """The smallest of the values. See `mean` for the parameters."""
    return Aggregate("min", size, of)


def max_(size: int | None = None, *, of: Expr | None = None) -> Aggregate[Any]:
    """The greatest of the values. See `mean` for the parameters."""
    return Aggregate("max", size, of)


def count(size: int | None = None, *, of: Expr | None = None) -> Aggregate[int]:
    """The number of events among the last `size`, an int.

    Every event counts, whatever its value. With `of`, only those count for which that is not missing.

    >>> operator = graph.pipe(celsius).tumbling_window("1s", aggregate=count()).into(ticks)
    >>> events = [graph.publish(celsius, 21.0, time=time) for time in (100, 200, 2_000_000_000)]
    >>> graph.latest(ticks).value
    2
    """
    return Aggregate("count", size, of)


def std(size: int | None = None, *, of: Expr | None = None) -> Aggregate[float]:
    """The population standard deviation of the last `size` values."""
    return Aggregate("std", size, of)


def quantile(q: float, size: int | None = None, *, of: Expr | None = None) -> Aggregate[float]:
    """The quantile `q` (0 to 1) of the last `size` values, a float.

    It is interpolated between neighbouring values.

    `map` needs a `size`, because every value of the window is kept.

    >>> with graph.pipe(celsius).map(quantile(0.5, 3)).stream() as medians:
    ...     numbers = graph.publish_many(celsius, [20.0, 90.0, 21.0])
    ...     list(medians.blocking(timeout=0))[-1]
    21.0
    """
    return Aggregate("quantile", size, of, q=q)


def ema(alpha: float, *, of: Expr | None = None) -> Aggregate[float]:
    """The exponential moving average. Each new value has the weight `alpha` (0 to 1).

    After an infinity it starts again with the next value.

    >>> with graph.pipe(celsius).map(ema(0.5)).stream() as smooth:
    ...     numbers = graph.publish_many(celsius, [20.0, 22.0])
    ...     list(smooth.blocking(timeout=0))
    [20.0, 21.0]
    """
    return Aggregate("ema", None, of, alpha=alpha)


def first(size: int | None = None, *, of: Expr | None = None) -> Aggregate[Any]:
    """The oldest of the last `size` values.

    It takes values of any type. A field of a type that JSON does not have, such as `datetime`, is a string
    until it is published on a route with that type.
    """
    return Aggregate("first", size, of)


def last(size: int | None = None, *, of: Expr | None = None) -> Aggregate[Any]:
    """The newest value. It takes the same types as `first`."""
    return Aggregate("last", size, of)


def increase(*, of: Expr | None = None) -> Aggregate[float]:
    """The increase of a counter in a window of event time, such as the reading of an energy meter.

    It counts from the last value of the key before the window, so the results of adjacent windows add up to
    the whole increase. A reset to 0 and a wrap of a register count, whereas a small dip and a false reading
    after which the counter returns do not. A result that the readings leave in doubt is tainted
    STATE_PARTIAL.

    >>> with graph.pipe(celsius).tumbling_window("1us", aggregate=increase()).stream() as used:
    ...     numbers = graph.publish_many(celsius, [10.0, 12.0, 15.0, 1.0], times=[0, 500, 1_000, 1_500])
    ...     graph.finish()
    ...     list(used.blocking(timeout=0))
    [2.0, 4.0]
    """
    return Aggregate("increase", None, of)


def time_weighted_mean(*, of: Expr | None = None) -> Aggregate[float]:
    """The mean over the duration of a window of event time, in which each value holds until the next one.

    The window begins with the last value of the key before it. Without one, it begins with its first value.
    A period that the source of the values did not measure is left out.

    >>> with graph.pipe(celsius).tumbling_window("1us", aggregate=time_weighted_mean()).stream() as means:
    ...     numbers = graph.publish_many(celsius, [20.0, 30.0, 40.0], times=[0, 900, 1_500])
    ...     graph.finish()
    ...     list(means.blocking(timeout=0))
    [21.0, 35.0]
    """
    return Aggregate("time_weighted_mean", None, of)


def top(n: int, *, by: Expr = value, ties: bool = False) -> Ranking:
    """The `n` highest-ranked values of a window, as a tuple.

    Values are in descending order of rank, and the earliest comes first among equals.

    >>> windows = graph.pipe(celsius).sliding_count_window(3, aggregate=top(2), full_only=True)
    >>> with windows.stream() as hottest:
    ...     numbers = graph.publish_many(celsius, [21.0, 23.0, 22.0])
    ...     list(hottest.blocking(timeout=0))
    [(23.0, 22.0)]

    :param by: an expression for the rank: a number or a string. Values whose rank is None or NaN are ignored
    :param ties: whether to also include values that tie with the last of the `n`
    :raises WiringError: if `by` is not an expression; when the pipeline is installed, if `n` is below 1
    """
    return Ranking("top", n, by=by, ties=ties)


def max_by(by: Expr) -> Choice:
    """The highest-ranked value of a window, or None if no value has a rank.

    Unlike `max_`, which returns a number, this returns the whole record.

    >>> windows = graph.pipe(celsius).sliding_count_window(3, aggregate=max_by(abs(value)), full_only=True)
    >>> with windows.stream() as extremes:
    ...     numbers = graph.publish_many(celsius, [2.0, -8.0, 5.0])
    ...     list(extremes.blocking(timeout=0))
    [-8.0]

    :param by: as for `top`
    :raises WiringError: if `by` is not an expression
    """
    return Choice("max_by", 1, by=by)


def min_by(by: Expr) -> Choice:
    """Like `max_by`, but returns the lowest-ranked value.

    >>> windows = graph.pipe(celsius).sliding_count_window(3, aggregate=min_by(abs(value)), full_only=True)
    >>> with windows.stream() as mildest:
    ...     numbers = graph.publish_many(celsius, [2.0, -8.0, 5.0])
    ...     list(mildest.blocking(timeout=0))
    [2.0]
    """
    return Choice("min_by", 1, by=by)
