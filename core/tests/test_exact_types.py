"""A route encodes a value of exactly its type once.

The bytes and the errors are those of the schema's own checks.
"""

import datetime
import enum
import math
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from meshfold.core import Schema, route
from meshfold.core.errors import DecodeError, EncodeError
from meshfold_core.schema.exact_types import exact_type

pytestmark = pytest.mark.slow


class Mode(enum.Enum):
    ON = "on"


class Place(msgspec.Struct):
    x: float
    name: str | None = None


@dataclass
class Reading:
    count: int
    level: float
    place: Place
    mode: Mode = Mode.ON
    at: datetime.datetime | None = None
    notes: dict[str, list[tuple[int, bool]]] = field(default_factory=dict)


@dataclass
class Extended(Reading):
    secret: str = "hidden"


@dataclass
class Checked:
    level: int

    def __post_init__(self) -> None:
        self.level = abs(self.level)


@dataclass
class Tree:
    children: list[Tree]


READINGS = route("plant", "in", "readings", schema=Schema.of(Reading))
ODD: st.SearchStrategy[Any] = st.sampled_from(
    [None, True, 1, 1.5, math.nan, math.inf, 2**63, 2**64, "text", "\ud800", b"x", [], {1: []}]
)
NOTES = st.dictionaries(
    st.text(), st.lists(st.tuples(st.integers(), st.booleans() | ODD), max_size=2), max_size=2
)
FIELDS = {
    "count": st.integers() | ODD,
    "level": st.floats() | ODD,
    "place": st.builds(Place, st.floats() | ODD, st.text() | ODD) | ODD,
    "mode": st.just(Mode.ON) | ODD,
    "at": st.datetimes() | ODD,
    "notes": NOTES | ODD,
}


def outcome(encode: Any, value: Any) -> bytes | str:
    try:
        return bytes(encode(value))
    except EncodeError:
        return "refused"


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.sampled_from(sorted(FIELDS)), st.data(), st.sampled_from([Reading, Extended]))
def test_a_route_encodes_as_its_schema_does(name: str, data: st.DataObject, kind: type[Reading]) -> None:
    value = kind(1, 2.0, Place(3.0))
    setattr(value, name, data.draw(FIELDS[name]))
    vars(value)["extra"] = "not a field"
    assert outcome(READINGS.encode_value, value) == outcome(READINGS.schema.encode, value)


@dataclass(kw_only=True, slots=True)
class Note:
    größe: float = 0.0
    text: str
    reading: Reading


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.floats() | st.floats(-1e17, 1e17) | st.floats(0, 1e-3), st.text() | ODD)
def test_a_dataclass_has_the_bytes_that_msgspec_writes(size: float, text: str) -> None:
    notes = route("plant", "in", "notes", schema=Schema.of(Note))
    value = Note(größe=size, text=text, reading=Reading(1, size, Place(size)))
    assert outcome(notes.encode_value, value) == outcome(notes.schema.encode, value)


@pytest.mark.parametrize(
    "kind", [Checked, Tree, Annotated[int, msgspec.Meta(gt=0)], list[Any], dict[int, int]]
)
def test_a_type_that_needs_the_decoder_is_not_exact(kind: Any) -> None:
    assert exact_type(kind) is None
    assert exact_type(Reading) is not None


@pytest.mark.parametrize(
    "data", [b'{"count":1,"count":1,"level":2,"place":{"x":3}}', b'{"count":"one"}', b"\xff"]
)
def test_a_route_refuses_the_bytes_that_its_schema_refuses(data: bytes) -> None:
    with pytest.raises(DecodeError):
        READINGS.decode_value(data)
