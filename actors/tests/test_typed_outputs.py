"""A value that enters a typed port is validated, whoever has made it."""

from dataclasses import dataclass
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import msgspec
import pytest

import meshfold as mf
from actors.tests.template_rig import Rig
from meshfold_actors.files.document import schema_from
from meshfold_core.errors import DecodeError, EncodeError


class Power(TypedDict):
    watt: float


class Plug(TypedDict):
    phases: list[Power]
    mode: NotRequired[Literal["on", "off"] | None]
    limits: NotRequired[dict[str, Annotated[int, msgspec.Meta(ge=0)]]]
    parent: NotRequired[Plug]


@dataclass
class Positive:
    watt: float

    def __post_init__(self) -> None:
        assert self.watt > 0


@pytest.mark.parametrize(
    ("kind", "invalid"), [(Positive, -1), (schema_from(mf.Schema.of(Power).descriptor()), [3.0, 4.0])]
)
def test_a_result_of_a_template_that_does_not_fit_its_output_is_a_failure(kind: Any, invalid: Any) -> None:
    with Rig("compute", {"expression": "{'watt': value}"}, types={"out": kind}) as rig:
        rig.send("in", 1.5, invalid, 2.5)
        rig.graph.publish_many(rig.net.route("it.in"), [invalid, 3.5] * 20)
        assert [event.payload for event in rig.events] == [
            b'{"watt":%.1f}' % watt for watt in (1.5, 2.5, *[3.5] * 20)
        ]
        assert rig.graph.failures()[0] == 21


@pytest.mark.parametrize(
    "change", [{"phases": [{}]}, {"phases": [{"watt": "?"}]}, {"mode": "dim"}, {"limits": {"a": -1}}]
)
def test_the_type_of_a_port_in_a_file_validates_values(change: dict[str, Any]) -> None:
    schema = schema_from(mf.Schema.of(Plug).descriptor())
    valid: dict[str, Any] = {
        "phases": [{"watt": 1}],
        "mode": None,
        "limits": {"a": 0},
        "parent": {"phases": []},
    }
    assert (schema.id, schema.decode(schema.encode(valid))) == (mf.Schema.of(Plug).id, valid)
    with pytest.raises(EncodeError):
        schema.encode(valid | change)
    with pytest.raises(DecodeError):
        schema.decode(msgspec.json.encode(valid | change))
