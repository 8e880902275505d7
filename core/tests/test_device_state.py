"""The record of a device's state, and devices that are async or fail, in a standalone graph."""

import asyncio
import dataclasses
import math
from typing import Any

import numpy
import pydantic
import pytest

from meshfold.core import Graph, Retry, Schema, WiringError, WriteBinding
from meshfold.core.writes import DeviceState
from meshfold_core.writes.device_state import field_value


@dataclasses.dataclass
class Colour:
    hue: float


class Position(pydantic.BaseModel):
    x: int


def binding_of(schema: Schema[Any], **options: Any) -> WriteBinding[Any, Any]:
    return WriteBinding.logical("lamp", "light", "colour", schema=schema, **options)


@pytest.mark.covers("M70")
@pytest.mark.parametrize(
    ("schema", "value", "expected"),
    [
        (Schema.float("%"), 1.5, 1.5),
        (Schema.float(), math.nan, None),
        (Schema.bool(), False, False),
        (Schema.bytes(), b"\xff", b"\xff"),
        (Schema.of(Colour), Colour(0.5), Colour(0.5)),
        (Schema.of(Position), Position(x=1), Position(x=1)),
        (Schema.from_descriptor(Schema.of(Colour).descriptor()), {"hue": 0.5}, {"hue": 0.5}),
        (Schema.numpy("float64", (2,)), numpy.array([1.0, math.inf]), [1.0, "Infinity"]),
    ],
)
def test_a_record_holds_the_values_of_any_schema(schema: Schema[Any], value: Any, expected: Any) -> None:
    binding = binding_of(schema)
    with Graph() as graph:
        field = field_value(graph.publish(binding.request, value))
        event = graph.publish(binding.state, DeviceState(field, None, field, []))
    assert event.value == DeviceState(expected, None, expected, [])
    assert binding.state.schema.decode(event.payload or b"") == event.value
    assert (binding.state.text, binding.state.has_history) == ("lamp/light/colour", True)


def test_a_stored_request_route_and_an_invalid_retention_are_rejected() -> None:
    binding = binding_of(Schema.int(), retention="1d")
    assert binding.state.retention == "1d"
    with pytest.raises(WiringError, match="could be applied again"):
        dataclasses.replace(binding, request=binding.request.with_options(retention="1d"))
    with pytest.raises(WiringError, match="retention"):
        binding_of(Schema.int(), retention="soon")


async def test_an_async_device_reports_its_result_or_its_error() -> None:
    async def invert(number: float) -> float:
        await asyncio.sleep(0)
        return 1 / number

    binding = binding_of(Schema.float())
    assert binding.ack is not None
    with Graph() as graph, graph.stream(binding.effective) as values, graph.stream(binding.ack) as acks:
        shadow = graph.writes.bind(binding)
        shadow.device(invert)
        shadow.request(4.0)
        assert (await anext(values)).value == 0.25
        shadow.request(0.0)
        assert (await anext(acks)).value is False
        assert (shadow.state().error or "").startswith("ZeroDivisionError")


def test_a_guarded_write_is_retried_after_the_device_has_failed() -> None:
    with Graph() as graph:
        shadow = graph.writes.bind(binding_of(Schema.int()))
        graph.writes.request(shadow, 1, retry=Retry(2, backoff=0))
        shadow.fail(graph.writes.run().sent[0], OSError("jammed"))
        shadow.acknowledge(graph.writes.run().sent[0])
        assert graph.writes.run().ended == {"acknowledged": 1}
        assert shadow.state().error is None
