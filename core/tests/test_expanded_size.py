"""The schema of another process is rejected, or costs a limited amount of work. Work is counted in calls."""

import contextlib
import sys
from collections.abc import Callable, Generator
from dataclasses import dataclass, make_dataclass
from typing import Any, Final

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import meshfold as mf
from meshfold.core.errors import SchemaMismatch
from meshfold_actors.files.document import schema_from
from meshfold_core.history.layout import Layout
from meshfold_core.history.table import table_of
from meshfold_core.operators.message_fields import conversion_shape
from meshfold_core.schema.changes import STEPS_MAX, StepBudget
from meshfold_core.schema.codec import canonical
from meshfold_core.schema.expanded_size import check_expanded_size

pytestmark = pytest.mark.slow

Shape = dict[str, Any]
INTEGER: Final[Shape] = {"type": "integer"}
#: The calls that a schema may cost: for each step of its expanded size, and in addition.
CALLS_PER_STEP: Final = 25
CALLS_BASE: Final = 5000


def descriptor(shape: Shape, kind: str = "json") -> dict[str, Any]:
    return {"kind": kind, "name": "Reading", "version": 1, "shape": shape}


def reference(number: int) -> Shape:
    return {"$ref": f"#/$defs/{number}"}


def record(*fields: Shape) -> Shape:
    return {"type": "object", "properties": {f"f{place}": field for place, field in enumerate(fields)}}


def array(item: Shape) -> Shape:
    return {"type": "array", "items": item}


def array_or_map(item: Shape) -> Shape:
    return {"anyOf": [array(item), {"type": "object", "additionalProperties": item}]}


def with_definitions(*definitions: Shape) -> Shape:
    return record(reference(0)) | {"$defs": {str(number): part for number, part in enumerate(definitions)}}


def chain(levels: int, wrap: Callable[[Shape], Shape], last: Shape = INTEGER) -> Shape:
    return with_definitions(*(wrap(reference(number + 1)) for number in range(levels)), last)


def nested(levels: int) -> Shape:
    return array(nested(levels - 1)) if levels else INTEGER


def tagged_union(members: int) -> Shape:
    return {"anyOf": [record({"enum": [number]}) for number in range(members)]}


@contextlib.contextmanager
def counted_calls(calls_max: int) -> Generator[None]:
    """Fail as soon as the block has called too many functions."""
    calls = 0

    def count(frame: object, event: str, argument: object) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")
        if calls > calls_max:
            pytest.fail(f"more than {calls_max} calls")

    earlier = sys.getprofile()
    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(earlier)


def use(shape: Shape) -> None:
    """Build everything that is derived from a schema: the validator, the decoder's type, and a table."""
    schema = schema_from(descriptor(shape))
    conversion_shape(schema)
    table_of(Layout(schema, None), [])


def assert_rejected_or_cheap(shape: Shape) -> None:
    budget = StepBudget()
    with contextlib.suppress(SchemaMismatch):
        check_expanded_size(descriptor(shape), budget)
        with counted_calls(CALLS_BASE + CALLS_PER_STEP * budget.spent):
            use(shape)


@pytest.fixture(scope="module", autouse=True)
def imports() -> None:
    use(record(INTEGER))


HOSTILE: Final[dict[str, Callable[[], dict[str, Any]]]] = {
    "shared unions": lambda: descriptor(chain(16, array_or_map)),
    "shared records": lambda: descriptor(chain(5, lambda below: record(*[below] * 30))),
    "mutual recursion": lambda: descriptor(with_definitions(*[record(*map(reference, range(14)))] * 14)),
    "long chain": lambda: descriptor(chain(300, array)),
    "chain of references": lambda: descriptor(chain(2000, lambda below: below)),
    "deep nesting": lambda: descriptor(nested(200)),
    "unused definition": lambda: descriptor(with_definitions(INTEGER, nested(200))),
    "shared enum": lambda: descriptor(chain(1, lambda below: record(*[below] * 99), {"enum": [*range(999)]})),
    "wide union": lambda: descriptor(tagged_union(10_000)),
    "fields of a tensor": lambda: descriptor(
        {"tensors": {"x": {"dtype": "float32", "shape": [1]}}, "fields": chain(16, array_or_map)}, "tensor"
    ),
    "long text": lambda: descriptor({"dtype": "f8," * 10**6, "shape": []}, "numpy"),
}


@pytest.mark.parametrize("name", HOSTILE)
def test_a_schema_that_expands_too_far_is_rejected(name: str) -> None:
    with counted_calls(2 * STEPS_MAX), pytest.raises(SchemaMismatch, match="too large"):
        schema_from(HOSTILE[name]())


def test_each_way_to_build_a_schema_has_the_limit() -> None:
    hostile = descriptor(chain(40, array_or_map))
    with pytest.raises(SchemaMismatch, match="too large"):
        mf.Schema.from_descriptor(hostile)
    with pytest.raises(SchemaMismatch, match="too large"):
        mf.Schema.from_description(canonical(hostile))
    with pytest.raises(SchemaMismatch, match="too large"):
        mf.Schema.from_descriptor(descriptor({})).converter(canonical(hostile))


@pytest.mark.parametrize(
    "shape",
    [array(reference(7)), array(reference(0)) | {"$defs": 1}, with_definitions() | {"$defs": {"0": 1}}],
)
def test_a_reference_without_a_definition_is_rejected(shape: Shape) -> None:
    with pytest.raises(SchemaMismatch, match="no definition"):
        mf.Schema.from_descriptor(descriptor(shape))


def test_a_numpy_type_is_not_parsed_from_a_list_in_a_string() -> None:
    with pytest.raises(SchemaMismatch, match="not a single type"):
        mf.Schema.from_descriptor(descriptor({"dtype": "f8,f8", "shape": []}, "numpy"))


def test_the_names_of_protobuf_types_cannot_imply_any_number_of_packages() -> None:
    types: Shape = {f"p{number}" + ".a" * 50: {"fields": []} for number in range(100)}
    with pytest.raises(SchemaMismatch, match="too many"):
        mf.Schema.from_descriptor(descriptor({"message": "p0", "types": types}, "protobuf"))


@pytest.mark.parametrize(
    "shape",
    [record(*[{"$ref": "#"}] * 30), tagged_union(500), chain(6, array_or_map), nested(60)],
    ids=["refers to itself", "wide union", "shared unions", "deep nesting"],
)
def test_an_accepted_schema_costs_work_in_proportion_to_its_expanded_size(shape: Shape) -> None:
    check_expanded_size(descriptor(shape))
    assert_rejected_or_cheap(shape)


DEFINITIONS: Final = 5
PARTS: Final[st.SearchStrategy[Shape]] = st.recursive(
    st.integers(0, DEFINITIONS - 1).map(reference)
    | st.sampled_from([INTEGER, {"$ref": "#"}, {"enum": [*range(20)]}, {"type": "string", "maxLength": 9}]),
    lambda parts: (
        parts.map(array)
        | parts.map(array_or_map)
        | st.lists(parts, min_size=1, max_size=4).map(lambda members: {"anyOf": members})
        | st.lists(parts, min_size=1, max_size=4).map(lambda fields: record(*fields))
        | st.tuples(parts, st.integers(2, 12)).map(lambda pair: record(*[pair[0]] * pair[1]))
    ),
    max_leaves=4,
)


@settings(max_examples=60, deadline=None)
@given(st.lists(PARTS, min_size=DEFINITIONS, max_size=DEFINITIONS))
def test_any_schema_is_rejected_or_costs_work_in_proportion_to_its_expanded_size(parts: list[Shape]) -> None:
    assert_rejected_or_cheap(with_definitions(*parts))


@dataclass
class Tree:
    size: int
    left: Tree | None = None
    children: list[Tree] | None = None


def test_large_and_recursive_types_of_applications_are_accepted() -> None:
    machine = make_dataclass("Machine", [(f"sensor_{number}", float | None) for number in range(50)])
    plant = make_dataclass("Plant", [(f"machine_{number}", machine) for number in range(50)])
    for kind in (plant, Tree):
        schema: mf.Schema[Any] = mf.Schema.of(kind)
        assert schema_from(schema.descriptor()).id == schema.id


def test_a_table_has_json_text_where_a_type_contains_itself() -> None:
    trees = mf.route("park/trees/planted", Tree)
    with mf.Graph() as graph:
        event = graph.publish(trees, Tree(1, Tree(2)))
    assert table_of(Layout(trees.schema, None), [event])["left"].to_pylist() == [
        '{"size": 2, "left": null, "children": null}'
    ]
