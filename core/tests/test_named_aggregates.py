"""Named aggregates fill the record type of their route, or `into` rejects the route."""

from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

import meshfold as mf
from meshfold.core.errors import WiringError

CELSIUS = mf.route("plant/kiln/celsius", float)


@dataclass
class Hour:
    mean: float
    max: float
    unit: str = "C"


class HourStruct(msgspec.Struct):
    mean: float
    max: float


class HourModel(pydantic.BaseModel):
    mean: float
    max: float


class HourTuple(NamedTuple):
    max: float
    mean: float


class HourDict(TypedDict):
    mean: float
    max: float


@pytest.mark.parametrize("kind", [Hour, HourStruct, HourModel, HourTuple, HourDict, dict[str, float]])
def test_they_fill_a_record(kind: Any) -> None:
    hours = mf.route("plant/kiln/hours", kind)
    seen: list[Any] = []
    with mf.Graph() as graph:
        graph.observe(hours, lambda event: seen.append(event.value))
        graph.pipe(CELSIUS).tumbling_window("1h", aggregate={"mean": mf.mean(), "max": mf.max_()}).filter(
            bool
        ).into(hours)
        graph.publish_many(CELSIUS, [80.0, 90.0], times=[1, 2])
        graph.finish()
    assert seen == [kind(mean=85.0, max=90.0)]


@pytest.mark.parametrize(
    ("kind", "name", "why"),
    [
        (Hour, "mean", "needs the field 'max'"),
        (HourDict, "average", "no field 'average'"),
        (float, "mean", "not JSON records"),
        (list[float], "mean", "cannot take"),
    ],
)
def test_another_type_is_rejected_at_once(kind: Any, name: str, why: str) -> None:
    with mf.Graph() as graph, pytest.raises(WiringError, match=why):
        graph.pipe(CELSIUS).sliding_count_window(2, aggregate={name: mf.mean()}).into(
            mf.route("plant/kiln/hours", kind)
        )
