"""A record of scalars is validated without its library, and with the same verdict."""

from dataclasses import dataclass
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
import pytest

import meshfold as mf
from meshfold.core.errors import DecodeError
from meshfold_core.schema.exact_types import flat_fields
from meshfold_native import invalid_events, with_payload


@dataclass
class Plain:
    name: str
    count: int
    load: float | None
    is_on: bool = False


class Renamed(msgspec.Struct, rename={"title": "name"}, forbid_unknown_fields=True):
    title: str
    count: int
    load: float
    is_on: bool


class Typed(TypedDict):
    name: str
    count: int | str
    load: NotRequired[float]
    is_on: bool


@dataclass
class Checked(Plain):
    def __post_init__(self) -> None:
        if self.count:
            raise ValueError("not zero")


class Limited(Renamed):
    count: Annotated[int, msgspec.Meta(le=0)]


class Listed(Renamed, array_like=True):
    pass


USUAL = {"name": '"a"', "count": "1", "load": "0.5", "is_on": "true"}
VALUES = [
    "null",
    "true",
    "-0",
    "1.0",
    "1e2",
    "1e400",
    "01",
    "NaN",
    "[]",
    '"é"',
    '"\\ud800"',
    '"\x01"',
    '"\\n"',
    *map(str, (2**63 - 1, 2**63, 2**64, -(2**63), -(2**63) - 1)),
]


def encoded(members: dict[str, str], end: str = "}") -> bytes:
    return ("{" + ",".join(f'"{name}":{value}' for name, value in members.items()) + end).encode()


PAYLOADS = [
    *(encoded(USUAL | {name: value}) for name in (*USUAL, "other", "n\\u0061me") for value in VALUES),
    *(encoded({name: USUAL[name] for name in reversed(USUAL) if name != left}) for left in (*USUAL, "")),
    *(encoded(USUAL, end) for end in (" }\n", "", ",}", "}{}", ',"count":1}')),
    encoded(USUAL).replace(b'"a"', b'"\xff"'),
    b'["a",1,0.5,true]',
]


@pytest.mark.parametrize("kind", [Plain, Renamed, Typed, Checked, Limited, Listed])
def test_the_verdict_is_that_of_the_schema(kind: Any) -> None:
    assert (flat_fields(kind) is not None) == (kind in (Plain, Renamed, Typed))
    route = mf.route("plant/kiln/state", kind)
    with mf.Graph() as graph:
        event = graph.publish(mf.route("plant/kiln/other", bytes), b"")
    expected: list[bytes] = []
    for payload in PAYLOADS:
        try:
            route.schema.decode(payload)
        except DecodeError:
            expected.append(payload)
    events = [with_payload(event, route, payload) for payload in PAYLOADS]
    assert [PAYLOADS[index] for index, _ in invalid_events(route, events, keeps_values=False)] == expected
