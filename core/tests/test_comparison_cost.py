"""The work of comparing two descriptors is bounded, whatever their sender chooses.

It is counted in calls and lines, not in seconds.
"""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import pytest

from meshfold.core.errors import SchemaMismatch
from meshfold_core.schema import changes
from meshfold_core.schema.changes import StepBudget, compare
from meshfold_core.schema.compatibility import check_successor

Shape = dict[str, Any]
STEPS = 2000
SIZE = 500


class Number(int):
    """Counts comparisons, which a search of a list makes without running a line of Python."""

    comparisons = 0
    __hash__ = int.__hash__

    def __eq__(self, other: object) -> bool:
        Number.comparisons += 1
        return int.__eq__(self, other)


def descriptor(kind: str, shape: Shape) -> Shape:
    return {"kind": kind, "name": "S", "version": 1, "shape": shape}


def record(fields: Shape) -> Shape:
    return {"type": "object", "properties": fields}


def enum(start: int) -> Shape:
    return {"enum": list(range(start, start + SIZE))}


def referenced_enum(start: int) -> Shape:
    return record({f"f{n}": {"$ref": "#/$defs/0"} for n in range(SIZE)}) | {"$defs": {"0": enum(start)}}


def union_of_records(start: int) -> Shape:
    return {"anyOf": [record({f"f{start + n}-{m}": {} for m in range(SIZE)}) for n in range(20)]}


def tensor_with_an_enum(start: int) -> Shape:
    return {"tensors": {}, "fields": record({"label": enum(start)})}


def protobuf_enum(start: int) -> Shape:
    return {"message": "E", "types": {"E": {"enum": [["A", Number(start + n)] for n in range(SIZE)]}}}


def protobuf_pairs(start: int) -> Shape:
    """Each message of one side is compared with each of the other."""

    def fields() -> list[Shape]:
        targets = (n % 20 if start else n // 20 for n in range(400))
        return [{"number": n, "name": "f", "type": 11, "of": str(target)} for n, target in enumerate(targets)]

    return {"message": "0", "types": {str(n): {"fields": fields()} for n in range(20)}}


def work_of(call: Callable[[], object]) -> int:
    lines = 0

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal lines
        lines += 1
        return trace

    Number.comparisons = 0
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return lines + Number.comparisons


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "STEPS_MAX", STEPS)


@pytest.mark.parametrize(
    ("kind", "make"),
    [
        ("json", enum),
        ("json", referenced_enum),
        ("json", union_of_records),
        ("tensor", tensor_with_an_enum),
        ("protobuf", protobuf_enum),
        ("protobuf", protobuf_pairs),
    ],
)
def test_no_shape_costs_more_than_the_budget(kind: str, make: Callable[[int], Shape]) -> None:
    reader = descriptor(kind, make(SIZE))
    writer = descriptor(kind, make(0))
    assert work_of(lambda: compare(reader, writer)) < 60 * STEPS


@pytest.mark.parametrize(
    ("kind", "shape"),
    [
        ("json", enum(0)),
        ("arrow", {"fields": [{"name": str(n), "type": "int8", "nullable": True} for n in range(SIZE)]}),
        ("numpy", {"dtype": [[str(n), "<f4"] for n in range(SIZE)], "shape": []}),
        ("tensor", {"tensors": {str(n): {"dtype": "int8", "shape": []} for n in range(SIZE)}, "fields": {}}),
        ("protobuf", protobuf_enum(0)),
    ],
)
def test_comparisons_with_earlier_schemas_can_share_one_budget(kind: str, shape: Shape) -> None:
    earlier = [descriptor(kind, shape | {"note": number}) for number in range(5)]
    check_successor("a/b/c", descriptor(kind, shape), earlier)
    check_successor("a/b/c", descriptor(kind, shape), earlier[:1], StepBudget())
    with pytest.raises(SchemaMismatch, match="too complex"):
        check_successor("a/b/c", descriptor(kind, shape), earlier, StepBudget())
