"""Which changes of a schema work by themselves, what the identity ignores,
and which producers may follow each other.
"""

import copy
import dataclasses
import datetime
import enum
import json
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
import pyarrow as pa
import pydantic
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from meshfold.core import DecodeError, Schema, SchemaMismatch
from meshfold_core.schema.compatibility import check_successor
from meshfold_core.schema.json_shape import normal_form

pytestmark = pytest.mark.slow


def struct(*fields: Any, **options: Any) -> Any:
    return msgspec.defstruct("Order", fields, kw_only=True, **options)


def record(*fields: Any, version: int = 1) -> Schema[Any]:
    return Schema.of(struct(*fields), version=version)


def converted(reader: Schema[Any], writer: Schema[Any], value: Any) -> Any:
    return reader.decode(reader.converter(writer.description)(writer.encode(value)))


def converted_json(reader: Schema[Any], writer: Schema[Any], document: Any) -> Any:
    return json.loads(reader.converter(writer.description)(json.dumps(document).encode()))


ID = ("id", int)
NOTE = ("note", str, "")
TIP = ("tip", int, 0)


@pytest.mark.parametrize(
    "notes",
    [{"description": "how many"}, {"examples": [3]}, {"deprecated": True}, {"json_schema_extra": {"x": 1}}],
)
def test_documentation_is_no_part_of_the_identity(notes: dict[str, Any]) -> None:
    documented = pydantic.create_model("Order", id=(int, pydantic.Field(**notes)))
    assert Schema.of(documented).id == record(ID).id


def test_names_of_classes_defaults_and_the_order_of_fields_are_no_part_of_the_identity() -> None:
    def schema(outer: str, left: str, right: str, tip: int, order: int) -> Schema[Any]:
        paid = msgspec.defstruct(left, [ID], tag="paid")
        placed = msgspec.defstruct(right, [NOTE], tag="placed")
        union = paid | placed if order > 0 else placed | paid
        fields: list[Any] = [("state", union), ("tip", int, tip)]
        return Schema.of(msgspec.defstruct(outer, fields[::order], kw_only=True))

    assert schema("Order", "A", "B", 0, 1).id == schema("Purchase", "Z", "Y", 5, -1).id


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@pytest.mark.parametrize(
    "kind",
    [
        Decimal,
        Literal["a"],
        Literal["a", "b"] | None,
        Colour,
        dict[str, Any],
        dict[Colour, int],
        list[float | None],
        tuple[int, str],
        datetime.date,
        dataclasses.make_dataclass("Part", [ID]),
    ],
    ids=str,
)
def test_two_libraries_give_a_type_the_same_identity(kind: Any) -> None:
    assert Schema.of(pydantic.create_model("Order", part=(kind, ...))).id == record(("part", kind)).id


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        ({"const": "a", "enum": ["a"], "type": "string"}, {"const": "a", "type": "string"}),
        ({"type": "object"}, {"type": "object", "additionalProperties": True}),
        ({"allOf": [{"type": "integer"}], "default": 1}, {"type": "integer"}),
        ({"type": ["integer", "null"]}, {"anyOf": [{"type": "null"}, {"type": "integer"}]}),
        ({"type": "string", "format": "uri"}, {"type": "string", "format": "uri", "minLength": 1}),
        ({"type": "number", "minimum": 0.0}, {"type": "number", "minimum": 0}),
    ],
)
def test_spellings_of_library_versions_have_one_normal_form(earlier: Any, later: Any) -> None:
    assert json.dumps(normal_form(earlier)) == json.dumps(normal_form(later))


def test_a_field_with_a_default_is_added_and_removed() -> None:
    assert converted_json(record(ID, NOTE), record(ID), {"id": 1}) == {"id": 1, "note": ""}
    assert converted_json(record(ID), record(ID, NOTE), {"id": 1, "note": "x"}) == {"id": 1}


def test_a_type_that_forbids_unknown_fields_reads_a_newer_one() -> None:
    def schema(*more: Any) -> Schema[Any]:
        paid = struct(ID, *more, tag="paid", forbid_unknown_fields=True)
        placed = msgspec.defstruct("Placed", [ID, TIP], tag="placed")
        return Schema.of(dict[str, list[paid | placed]])  # type: ignore[valid-type] # made at run time

    placed = {"type": "placed", "id": 2, "tip": 3}
    written = {"a": [{"type": "paid", "id": 1, "note": "x"}, placed]}
    assert converted_json(schema(), schema(NOTE), written) == {"a": [{"type": "paid", "id": 1}, placed]}


@dataclasses.dataclass
class Tree:
    children: list[Tree]


class NamedTree(pydantic.BaseModel, extra="forbid"):
    children: list[NamedTree]
    name: str = "?"


def test_a_recursive_type_changes_at_every_depth() -> None:
    named = converted(Schema.of(NamedTree), Schema.of(Tree), Tree([Tree([])]))
    assert named.children[0].name == "?"
    assert converted(Schema.of(Tree), Schema.of(NamedTree), named) == Tree([Tree([])])


@pytest.mark.parametrize(
    ("narrow", "wide", "value"),
    [
        (int, float, 3),
        (int, int | None, 3),
        (list[int], list[float], [3]),
        (Literal["a"], Literal["a", "b"], "a"),
        (Colour, str, "red"),
        (Annotated[int, msgspec.Meta(ge=1)], Annotated[int, msgspec.Meta(ge=0)], 3),
        (str, Any, "a"),
    ],
    ids=str,
)
def test_types_only_widen(narrow: Any, wide: Any, value: Any) -> None:
    assert converted_json(record(("part", wide)), record(("part", narrow)), {"part": value}) == {
        "part": value
    }
    with pytest.raises(SchemaMismatch, match="part"):
        record(("part", narrow)).converter(record(("part", wide)).description)


def test_scalars_arrays_and_columns_widen() -> None:
    assert repr(converted(Schema.float(), Schema.int(), 3)) == "3.0"
    with pytest.raises(DecodeError):
        converted(Schema.float(), Schema.int(), 2**53 + 1)
    wide = converted(Schema.numpy("f8", (2,)), Schema.numpy("i4", (2,)), np.array([1, -2], "i4"))
    assert (wide.dtype, wide.tolist()) == (np.dtype("f8"), [1.0, -2.0])
    old = Schema.arrow(pa.schema([("id", pa.int32())]))
    new = Schema.arrow(pa.schema([("note", pa.string()), ("id", pa.int64())]))
    batch = pa.record_batch({"id": pa.array([7], pa.int32())})
    assert converted(new, old, batch).to_pylist() == [{"note": None, "id": 7}]


def test_protobuf_messages_are_matched_by_their_fields() -> None:
    assert converted(Schema.of(Duration), Schema.of(Timestamp), Timestamp(seconds=7)) == Duration(seconds=7)
    descriptor = copy.deepcopy(Schema.of(Timestamp).descriptor())
    del descriptor["shape"]["types"]["google.protobuf.Timestamp"]["fields"][1]
    shorter = Schema.from_descriptor(descriptor)
    value = converted(shorter, Schema.of(Timestamp), Timestamp(seconds=7, nanos=9))
    assert converted(Schema.of(Timestamp), shorter, value) == Timestamp(seconds=7)


@pytest.mark.parametrize(
    ("reader", "writer", "words"),
    [
        (record(ID, version=2), record(ID), "another version"),
        (Schema.float("K"), Schema.float("°C"), "unit °C becomes K"),
        (Schema.int("ms"), Schema.int("ns"), "another name"),
        (Schema.int(), Schema.float(), "float becomes int"),
        (record(ID, TIP), record(ID, NOTE), "note is removed while tip is added"),
        (
            record(("part", struct(TIP))),
            record(("part", struct()), TIP),
            "tip is removed while part.tip is added",
        ),
        (record(ID, ("tip", int)), record(ID), "tip is new and has no default"),
        (record(NOTE), record(ID, NOTE), "id is removed and had no default"),
        (record(("id", str)), record(ID), "id changes its type"),
        (record(("day", datetime.date)), record(("day", str)), "day changes its type"),
        (Schema.numpy("f4"), Schema.numpy("i4"), "changes its type"),
        (Schema.numpy("u8"), Schema.numpy("i4"), "changes its type"),
    ],
)
def test_other_changes_are_refused_by_name(reader: Schema[Any], writer: Schema[Any], words: str) -> None:
    with pytest.raises(SchemaMismatch, match=words) as caught:
        reader.converter(writer.description)
    assert (caught.value.reason, caught.value.fields["newer"]) == ("compat", False)


def test_accepts_covers_what_is_compatible_with_the_accepted_schema() -> None:
    euros = struct(("euros", float))
    cents = record(("cents", int))
    reader = Schema.of(euros, version=2).accepts(cents, lambda old: euros(euros=old.cents / 100))
    assert converted_json(reader, record(("cents", int), NOTE), {"cents": 500, "note": ""}) == {"euros": 5.0}
    with pytest.raises(SchemaMismatch) as caught:
        cents.converter(reader.description)
    assert caught.value.fields["newer"]


def test_accepts_without_a_mapper_allows_one_field_to_replace_another() -> None:
    reader = record(ID, TIP).accepts(record(ID, NOTE))
    assert converted_json(reader, record(ID, NOTE), {"id": 1, "note": "x"}) == {"id": 1, "tip": 0}


@pytest.mark.parametrize(
    "shape",
    [{"$ref": "#/$defs/9"}, {"anyOf": 3}, {"anyOf": [[]]}, {"type": "object", "properties": {"id": None}}],
)
def test_a_malformed_description_is_a_mismatch(shape: Any) -> None:
    description = json.dumps({"kind": "json", "name": "x", "version": 1, "shape": shape}).encode()
    for bad in (description, description[:-1], b"[]", b""):
        with pytest.raises(SchemaMismatch):
            record(ID).converter(bad)


def test_a_producer_must_read_the_earlier_schemas_of_its_version() -> None:
    earlier = [record(ID).descriptor(), record(("id", float)).descriptor()]
    for allowed in (record(ID), record(("id", float), NOTE), record(("id", str), version=2)):
        check_successor("shop/sales/orders", allowed.descriptor(), earlier)
    with pytest.raises(SchemaMismatch, match=r"id changes its type.*version=2"):
        check_successor("shop/sales/orders", record(("id", str)).descriptor(), earlier)


def test_a_field_that_was_rolled_back_is_named_when_another_is_added() -> None:
    def described(*fields: Any) -> dict[str, Any]:
        return record(ID, *fields).descriptor()

    earlier = [described(TIP), described()]
    with pytest.raises(SchemaMismatch) as rejected:
        check_successor("shop/sales/orders", described(NOTE), earlier)
    assert "keep tip as an optional field" in rejected.value.fix
    check_successor("shop/sales/orders", described(TIP, NOTE), earlier)
