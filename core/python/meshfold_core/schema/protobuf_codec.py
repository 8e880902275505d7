"""The codec for Protobuf messages.

Encoding is deterministic, and the descriptor lets another process rebuild the message class. The identity
covers the numbers, names, types and labels of all reachable fields, but not their options. Messages with
unknown fields are rejected, because equal identities imply equal fields.
"""

from typing import Any, Final, cast

from meshfold_core.errors import SchemaMismatch
from meshfold_core.schema.codec import Codec, Rows, finite, missing

try:
    from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
    from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor
    from google.protobuf.message import Message
except ImportError:
    raise missing("google.protobuf", "a protobuf schema") from None

__all__ = ("ProtobufCodec", "from_shape")

#: Maximum number of message types in one schema. Typical ones have fewer than a hundred.
TYPES_MAX: Final = 1024
#: Maximum number of messages, including the packages and outer messages that their names imply.
SCOPES_MAX: Final = 4 * TYPES_MAX


class ProtobufCodec:
    """Encodes messages of one generated class."""

    def __init__(self, of: Any) -> None:
        if not (isinstance(of, type) and issubclass(of, Message) and of is not Message):
            raise SchemaMismatch(
                f"{of!r} is not a protobuf message class",
                fix="pass the generated class",
                expected="a message class",
                found=repr(of),
            )
        self._of: Any = of
        self.name: str = of.DESCRIPTOR.name
        self.shape: dict[str, Any] = _shape(cast("Descriptor", of.DESCRIPTOR))

    def encode(self, value: Any) -> bytes:
        """Encode a message. Map entries are sorted, so equal messages give equal bytes."""
        if not isinstance(value, self._of):
            raise TypeError(f"expected {self.name}, got {type(value).__name__}")
        data: bytes = value.SerializeToString(deterministic=True)
        self.decode(data)
        return data

    def decode(self, data: bytes) -> Any:
        """Decode a message. Unknown fields, missing required fields and deep nesting are rejected."""
        message = self._of.FromString(data)
        if not message.IsInitialized():
            raise ValueError(f"required fields are missing: {', '.join(message.FindInitializationErrors())}")
        known = message.ByteSize()
        message.DiscardUnknownFields()
        if message.ByteSize() != known:
            raise ValueError(f"the message has fields that {self.name} does not have")
        return message

    def adapt(self, data: bytes, writer: Codec) -> bytes:
        """Omit the fields that this class does not have."""
        writer.decode(data)
        message = self._of.FromString(data)
        message.DiscardUnknownFields()
        return self.encode(message)

    def rows(self, values: Any) -> Rows | None:
        """Return None, because messages are encoded one by one."""
        return None

    def plain(self, value: Any) -> Any:
        """Return the message as JSON data with its field names, or as text if it has no JSON form."""
        try:
            return finite(json_format.MessageToDict(value, preserving_proto_field_name=True))
        except json_format.Error, ValueError, TypeError, RecursionError:
            return str(value)


def _field_shape(field: FieldDescriptor) -> dict[str, Any]:
    row: dict[str, Any] = {"name": field.name, "number": field.number, "type": field.type}
    flags = {"repeated": field.is_repeated, "required": field.is_required, "packed": field.is_packed}
    row |= {key: True for key, holds in flags.items() if holds}
    target = field.message_type or field.enum_type
    if target is not None:
        row["of"] = target.full_name
    if field.has_presence and field.message_type is None and field.containing_oneof is None:
        row["presence"] = True
    if field.containing_oneof is not None:
        row["oneof"] = field.containing_oneof.name
    return row


def _shape(root: Descriptor) -> dict[str, Any]:
    """Return all message and enum types reachable from `root` as plain JSON data, sorted by name."""
    types: dict[str, Any] = {}
    open_: list[Descriptor | EnumDescriptor] = [root]
    while open_:
        message = open_.pop()
        if message.full_name in types:
            continue
        if len(types) >= TYPES_MAX:
            raise SchemaMismatch(
                f"{root.full_name} reaches more than {TYPES_MAX} types", expected="fewer", found="more"
            )
        if isinstance(message, EnumDescriptor):
            types[message.full_name] = {"enum": [[value.name, value.number] for value in message.values]}
            continue
        fields = sorted(message.fields, key=lambda field: field.number)
        open_ += [target for field in fields if (target := field.message_type or field.enum_type) is not None]
        types[message.full_name] = {"fields": [_field_shape(field) for field in fields]}
        if message.GetOptions().map_entry:
            types[message.full_name]["map"] = True
    return {"message": root.full_name, "types": dict(sorted(types.items()))}


def from_shape(shape: dict[str, Any]) -> ProtobufCodec:
    """Return the codec that `shape` describes.

    Raises SchemaMismatch or an error of `CODEC_ERRORS` if it describes none.
    """
    pool = descriptor_pool.DescriptorPool()
    pool.Add(_file(shape))
    return ProtobufCodec(message_factory.GetMessageClass(pool.FindMessageTypeByName(shape["message"])))


def _file(shape: dict[str, Any]) -> Any:
    """Return a protobuf file with all types of a descriptor.

    A full name does not show which parts are packages and which are messages.
    So every part becomes a message, which is empty if the descriptor does not contain it.
    """
    file = descriptor_pb2.FileDescriptorProto(name="shape.proto", syntax=_syntax(shape))
    made: dict[str, Any] = {}

    def message(full: str) -> Any:
        if full not in made:
            if len(made) >= SCOPES_MAX:
                raise ValueError("it has too many messages and packages")
            parent, _, name = full.rpartition(".")
            made[full] = (
                message(parent).nested_type.add(name=name) if parent else file.message_type.add(name=name)
            )
        return made[full]

    for full, node in sorted(shape["types"].items()):
        if "enum" in node:
            parent, _, name = full.rpartition(".")
            enum = (message(parent) if parent else file).enum_type.add(name=name)
            for label, number in node["enum"]:
                enum.value.add(name=label, number=number)
            if len({number for _, number in node["enum"]}) < len(node["enum"]):
                enum.options.allow_alias = True
            continue
        target = message(full)
        if node.get("map"):
            target.options.map_entry = True
        oneofs: dict[str, int] = {}
        for row in node["fields"]:
            _add_field(target, row, oneofs, file.syntax == "proto3")
    return file


def _add_field(message: Any, row: dict[str, Any], oneofs: dict[str, int], proto3: bool) -> None:
    label = (
        "LABEL_REPEATED"
        if row.get("repeated")
        else "LABEL_REQUIRED"
        if row.get("required")
        else "LABEL_OPTIONAL"
    )
    field = message.field.add(name=row["name"], number=row["number"], type=row["type"], label=label)
    if "of" in row:
        field.type_name = "." + row["of"]
    if row.get("repeated"):
        field.options.packed = bool(row.get("packed"))
    if "oneof" in row:
        if row["oneof"] not in oneofs:
            message.oneof_decl.add(name=row["oneof"])
            oneofs[row["oneof"]] = len(oneofs)
        field.oneof_index = oneofs[row["oneof"]]
        field.proto3_optional = proto3 and row["oneof"] == f"_{row['name']}"


def _syntax(shape: dict[str, Any]) -> str:
    """Return the protobuf syntax of a descriptor.

    proto2 if scalars are required or have explicit presence, else proto3.
    Other differences do not affect the encoding.
    """
    rows = [row for node in shape["types"].values() for row in node.get("fields", ())]
    return "proto2" if any(row.get("presence") or row.get("required") for row in rows) else "proto3"
