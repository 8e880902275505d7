"""Tensors: each value has its own shape, records hold them beside plain fields,
and nothing is copied without need.
"""

import pickle
import tracemalloc
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import numpy
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays

from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.core import Graph, Schema, route
from meshfold.core.errors import DecodeError, EncodeError, SchemaMismatch

Array = numpy.ndarray[Any, Any]
FRAMES = route("gate", "camera", "frames", schema=Schema.tensor("uint8", 3))


@dataclass
class Scan:
    valid: Annotated[Array, Schema.tensor("bool", 1)]
    points: Annotated[Array, Schema.tensor("float32", (None, 3))]
    rate: float
    sensor: str = "front"


class WiderScan(msgspec.Struct):
    valid: Annotated[Array, Schema.tensor("bool", 1)]
    points: Annotated[Array, Schema.tensor("float64", 2)]
    rate: float
    sensor: str = "front"
    note: str = "none"


def scan(count: int = 3) -> Scan:
    return Scan(numpy.ones(count, bool), numpy.arange(count * 3, dtype="float32").reshape(-1, 3), 10)


def address(array: Array) -> int:
    return int(array.ctypes.data)


@settings(max_examples=40, deadline=None)
@given(
    arrays.arrays(
        st.sampled_from(["?", "u1", "i8", "f2", "c16"]), arrays.array_shapes(min_dims=0, min_side=0)
    )
)
def test_a_tensor_of_any_shape_comes_back_equal(array: Array) -> None:
    schema = Schema.tensor(array.dtype, array.ndim)
    with Graph() as graph:
        event = graph.publish(route("a", "b", "c", schema=schema), array.T)
        assert event.payload == schema.encode(array.T)
    back = schema.decode(schema.encode(array.T))
    assert (back.shape, back.dtype, back.tobytes()) == (array.T.shape, array.dtype, array.T.tobytes())


@pytest.mark.parametrize("count", [0, 3, 10_001])
def test_a_record_has_aligned_tensors_beside_plain_fields(count: int) -> None:
    scans = route("rover", "lidar", "scans", schema=Scan)
    with Graph() as graph:
        graph.publish(scans, scan(count))
        latest = graph.latest(scans)
    assert latest is not None
    value = latest.value
    assert (value.rate, value.sensor, type(value.rate)) == (10.0, "front", float)
    assert numpy.array_equal(value.points, scan(count).points)
    assert value.valid.all() and address(value.valid) % 16 == address(value.points) % 16 == 0
    with pytest.raises(ValueError, match="WRITEABLE"):
        value.points.setflags(write=True)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"points": numpy.zeros((3, 2), "float32")}, r"points must have the shape \(any, 3\)"),
        ({"points": numpy.zeros((3, 3))}, "dtype float32"),
        ({"points": [[1.0, 2.0, 3.0]]}, "must be an array"),
        ({"valid": numpy.array([2], "uint8").view(bool)}, "neither 0 nor 1"),
        ({"rate": "fast"}, "Expected `float`"),
        ({"points": numpy.broadcast_to(numpy.float32(0), (6_000_000, 3))}, "too many"),
    ],
)
def test_a_wrong_field_is_refused(change: dict[str, Any], why: str) -> None:
    with Graph() as graph, pytest.raises(EncodeError, match=why):
        graph.publish(route("rover", "lidar", "scans", schema=Scan), Scan(**vars(scan()) | change))


def test_damaged_bytes_are_refused_or_give_a_valid_value() -> None:
    schema = Schema.of(Scan)
    data = schema.encode(scan())
    for end in range(len(data)):
        with pytest.raises(DecodeError):
            schema.decode(data[:end])
    with pytest.raises(DecodeError, match="follow"):
        schema.decode(data + b"\0")
    for at in range(len(data)):
        for byte in (0x7F, 0xDD, 0xFF):
            try:
                value = schema.decode(data[:at] + bytes([byte]) + data[at + 1 :])
            except DecodeError:
                continue
            schema.encode(value)


@pytest.mark.parametrize(("dtype", "rank"), [("object", 1), ("U3", 1), (None, 1), ("f4", 17), ("f4", (0,))])
def test_a_wrong_dtype_or_rank_is_refused(dtype: Any, rank: Any) -> None:
    with pytest.raises(SchemaMismatch):
        Schema.tensor(dtype, rank)


def test_another_process_reads_it_without_the_class() -> None:
    schema = Schema.of(Scan)
    described = Schema.from_description(schema.description)
    assert described.id == schema.id == pickle.loads(pickle.dumps(schema)).id
    value = described.decode(schema.encode(scan(1)))
    assert described.plain(value) == {"rate": 10.0, "sensor": "front", "points": [[0, 1, 2]], "valid": [True]}
    assert described.encode(value) == schema.encode(scan(1))


def test_a_newer_reader_widens_and_adds_defaults_and_an_older_one_is_refused() -> None:
    wider = Schema.of(WiderScan)
    value = wider.decode(wider.converter(Schema.of(Scan).description)(Schema.of(Scan).encode(scan(1))))
    assert (value.points.dtype, value.points.tolist(), value.note) == ("float64", [[0, 1, 2]], "none")
    with pytest.raises(SchemaMismatch, match="points changes its type"):
        Schema.of(Scan).converter(wider.description)


class Invert(Actor):
    in_ = In(FRAMES.schema)
    out = Out(FRAMES.schema)

    def __init__(self) -> None:
        self.addresses: list[int] = []

    def run(self, tick: Tick[None]) -> None:
        frame = tick[self.in_]
        result = Schema.empty_tensor(frame.shape, "uint8")
        numpy.invert(frame, out=result)
        self.addresses += [address(frame), address(result)]
        tick.done(out=result)


def test_a_frame_passes_actors_without_a_copy() -> None:
    first = Invert()
    second = Invert()
    frame = Schema.empty_tensor((480, 640, 3), "uint8")
    frame[:] = 7
    with Graph() as graph, Network(graph, "eye") as net:
        net.add("first", first)
        net.add("second", second)
        net.connect("first.out", "second.in")
        net.start()
        graph.connect(FRAMES, net.route("first.in"))
        graph.publish(FRAMES, frame)
        result = graph.latest(net.route("second.out"))
    assert result is not None and (result.value == 7).all()
    assert [address(frame), *first.addresses[1:], address(result.value)] == [
        first.addresses[0],
        *second.addresses,
    ]
    with pytest.raises(ValueError, match="read-only"):
        frame[0] = 1


def test_a_tensor_that_was_read_is_passed_on_without_a_copy() -> None:
    copies = route("gate", "camera", "copies", schema=FRAMES.schema)
    with Graph() as graph:
        graph.publish(FRAMES, numpy.ones((48, 64, 3), "uint8"))
        first = graph.latest(FRAMES)
        assert first is not None
        graph.publish(copies, first.value)
        second = graph.latest(copies)
    assert second is not None and address(second.value) == address(first.value)


def test_an_ordinary_array_is_copied_once_and_stays_the_callers() -> None:
    frame = numpy.zeros((480, 640, 3), "uint8")
    with Graph() as graph:
        graph.publish(FRAMES, frame)
        tracemalloc.start()
        graph.publish(FRAMES, frame)
        frame[:] = 1
        latest = graph.latest(FRAMES)
        assert latest is not None and not latest.value.any()
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert peak < frame.nbytes / 4


def test_a_part_of_an_empty_tensor_is_copied_and_a_whole_one_can_be_published_again() -> None:
    frame = Schema.empty_tensor((480, 640, 3), "uint8")
    frame[:] = numpy.arange(3)
    with Graph() as graph:
        for value in (frame[..., ::-1], frame[:100], frame, frame):
            assert graph.publish(FRAMES, value).payload == FRAMES.schema.encode(value)
