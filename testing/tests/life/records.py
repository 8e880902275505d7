"""The records of the plant, in their versions, and its routes."""

from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from meshfold.core import Route, Schema, WriteBinding, route

#: The owner of the plant's routes.
LINE: Final = "line"

Version = Literal["first", "noted", "kilograms"]


@dataclass
class Reading:
    """The first version. Its weight is in grams."""

    number: int
    kiln: str
    weight: float
    photo: str

    @property
    def grams(self) -> int:
        return round(self.weight)


@dataclass
class NotedReading(Reading):
    """Has one more field, with a default."""

    note: str = ""


@dataclass
class KilogramReading(NotedReading):
    """Has the same fields, with another meaning."""

    @property
    def grams(self) -> int:
        return round(self.weight * 1000)


@dataclass
class Limit:
    grams: int


@dataclass
class Result:
    """What a consumer has made of one reading."""

    reading: int
    grams: int
    limit: int | None = None
    revision: int = 1
    has_alarms: bool = False
    label: str = ""


@dataclass(frozen=True, slots=True)
class Totals:
    """The state of a function in the first revision: the grams of each kiln."""

    grams: dict[str, int]


@dataclass(frozen=True, slots=True)
class NotedTotals(Totals):
    """That of the second revision. After a rollback, the first one finds a field that it does not know."""

    note: str = ""


@dataclass
class Setpoint:
    writer: str
    token: int
    request: int


def _in_kilograms(old: NotedReading) -> KilogramReading:
    return KilogramReading(old.number, old.kiln, old.weight / 1000, old.photo, old.note)


_FIRST: Final = Schema.of(Reading, name="reading")
_NOTED: Final = Schema.of(NotedReading, name="reading", version=2).accepts(_FIRST)
_KILOGRAMS: Final = Schema.of(KilogramReading, name="reading", version=3).accepts(
    _NOTED, _in_kilograms, keep_state=True
)
_RESULT: Final = Schema.of(Result, name="result")

READINGS: Final[dict[Version, Route[Any]]] = {
    "first": route(LINE, "kiln", "reading", schema=_FIRST, retention="7d"),
    "noted": route(LINE, "kiln", "reading", schema=_NOTED, retention="7d"),
    "kilograms": route(LINE, "kiln", "reading", schema=_KILOGRAMS, retention="7d"),
}
#: The same address, as a script with a mistake declares it.
FOREIGN_READINGS: Final = route(LINE, "kiln", "reading", schema=Schema.float(), retention="7d")
LIMITS: Final = route(LINE, "kiln", "limit", schema=Schema.of(Limit, name="limit"), retention="7d")
SETPOINT: Final = WriteBinding.logical(LINE, "kiln", "setpoint", schema=Schema.of(Setpoint, name="setpoint"))
COUNTS: Final = route(LINE, "results", "counts", schema=Schema.int(), retention="7d")
COUNTS_WIDTH_NS: Final = 2 * 10**9
UNJOINED: Final = route(LINE, "results", "unjoined", layer="internal", schema=_RESULT)


def add_up(totals: Totals, reading: Reading) -> tuple[Totals, Result]:
    total = totals.grams.get(reading.kiln, 0) + reading.grams
    return replace(totals, grams={**totals.grams, reading.kiln: total}), Result(reading.number, total)


def results_of(consumer: str) -> Route[Result]:
    return route(LINE, "results", consumer, schema=_RESULT, retention="7d")


def reading_of(version: Version, number: int, kiln: str, grams: int, photo: str) -> Reading:
    if version == "first":
        return Reading(number, kiln, float(grams), photo)
    noted = NotedReading(number, kiln, float(grams), photo, "checked")
    return noted if version == "noted" else _in_kilograms(noted)
