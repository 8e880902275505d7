"""Converts OPC UA values to plain data, with the type definitions of one server.

asyncua registers definitions for the whole process, by node ids that are only unique within a server. With
two servers, it would decode the structures of one with the layout of the other. This module therefore walks
the definitions itself (OPC 10000-6, 5.2), and uses the library for the built-in types.
"""

import dataclasses
import enum
import math
import struct
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple
from uuid import UUID

from asyncua import ua
from asyncua.common.utils import Buffer
from asyncua.ua import ua_binary
from asyncua.ua.attribute_ids import AttributeIds
from asyncua.ua.node_ids import NodeIds

__all__ = ("ServerTypes",)

#: The number of fields and array items in one structure.
PARTS_MAX: Final = 100_000
DEPTH_MAX: Final = 32
_LAST_BUILT_IN: Final = 25
_NUMERIC: Final = ("number", "integer", "boolean")


class _Type(NamedTuple):
    #: the built-in type that encodes it
    base: Any
    #: the definition of a structure
    definition: Any = None
    #: the names of an enumeration
    names: dict[int, str] | None = None


class _Member(NamedTuple):
    """A value of an enumeration."""

    number: int
    names: dict[int, str]


class ServerTypes:
    """The data types of one connection. Each is read when a value first needs it."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._types: dict[Any, _Type] = {}
        self._of_variable: dict[Any, _Type] = {}
        self._of_encoding: dict[Any, _Type | None] = {}
        self._parts = 0

    async def convert(self, node: Any, value: Any, shape: Any) -> Any:
        """Return the value of a variable as plain data.

        :param shape: the `conversion_shape` of the route. It selects the number or the name of an enumeration
        :raises ValueError: if the value has no exact plain form
        """
        if type(value) in (float, bool, str) or (type(value) is int and shape in _NUMERIC):
            return _scalar(value)
        self._parts = 0
        try:
            if node not in self._of_variable:
                self._of_variable[node] = await self._type(await self._attribute(node, AttributeIds.DataType))
            return await self._plain(_members(value, self._of_variable[node].names), shape)
        except ua.UaStatusCodeError as error:
            raise ConnectionError(f"cannot read a data type: {error}") from None
        except (ua.UaError, struct.error, RecursionError) as error:
            raise ValueError(f"its value does not match the server's definition: {error}") from None

    async def _attribute(self, node: Any, attribute: int) -> Any:
        (result,) = await self._client.get_node(node).read_attributes([attribute])
        return None if result.Value is None else result.Value.Value

    async def _origin(self, node: Any, reference: Any) -> Any:
        origins = await self._client.get_node(node).get_referenced_nodes(
            reference, ua.BrowseDirection.Inverse
        )
        return origins[0].nodeid if origins else None

    async def _type(self, node: Any, depth: int = 0) -> _Type:
        if node is None or depth > DEPTH_MAX:
            return _Type(None)
        if node.NamespaceIndex == 0 and node.Identifier in range(1, _LAST_BUILT_IN + 1):
            return _Type(ua.VariantType(node.Identifier))
        if node == NodeIds.Enumeration:
            return _Type(ua.VariantType.Int32, names={})
        if node not in self._types:
            parent = await self._type(await self._origin(node, NodeIds.HasSubtype), depth + 1)
            self._types[node] = await self._subtype(node, parent)
        return self._types[node]

    async def _subtype(self, node: Any, parent: _Type) -> _Type:
        definition = await self._attribute(node, AttributeIds.DataTypeDefinition)
        if parent.names is not None:
            return parent._replace(names=await self._names(node, definition) or parent.names)
        if (
            not isinstance(definition, ua.StructureDefinition)
            and parent.base != ua.VariantType.ExtensionObject
        ):
            return parent
        is_abstract = await self._attribute(node, AttributeIds.IsAbstract)
        kind = _Type(ua.VariantType.ExtensionObject if is_abstract else None)
        if isinstance(definition, ua.StructureDefinition):
            # Some servers leave out the inherited fields.
            inherited = parent.definition.Fields if parent.definition else []
            definition.Fields = list(
                {field.Name: field for field in (*inherited, *(definition.Fields or ()))}.values()
            )
            kind = self._of_encoding[definition.DefaultEncodingId] = kind._replace(definition=definition)
        return kind

    async def _names(self, node: Any, definition: Any) -> dict[int, str]:
        if isinstance(definition, ua.EnumDefinition) and definition.Fields:
            return {field.Value: field.Name or field.DisplayName.Text or "" for field in definition.Fields}
        for child in await self._client.get_node(node).get_children_descriptions():
            items = await self._attribute(child.NodeId, AttributeIds.Value) or ()
            if child.BrowseName.Name == "EnumStrings":
                return {number: item.Text for number, item in enumerate(items)}
            if child.BrowseName.Name == "EnumValues":
                return {item.Value: item.DisplayName.Text for item in items}
        return {}

    async def _plain(self, value: Any, shape: Any) -> Any:
        shape = _part(shape, "nullable") or shape
        if isinstance(value, ua.Variant):
            return await self._plain(value.Value, shape)
        if isinstance(value, ua.ExtensionObject):
            value = await self._decode(value)
        elif type(value) in ua.typeid_by_extension_objects:
            # The library has decoded a structure of the standard.
            value = {
                field.name: getattr(value, field.name) for field in dataclasses.fields(value) if field.repr
            }
        elif isinstance(value, enum.IntEnum):
            value = _Member(value.value, {value.value: value.name})
        if isinstance(value, dict):
            fields = _part(shape, "record")
            return {
                name: await self._plain(field, _part(fields, name) or _part(shape, "map"))
                for name, field in value.items()
            }
        if isinstance(value, list):
            return [await self._plain(item, _part(shape, "array")) for item in value]
        if isinstance(value, _Member):
            if shape not in _NUMERIC and value.number not in value.names:
                raise ValueError(f"{value.number} is not a value of its enumeration")
            return value.number if shape in _NUMERIC else value.names[value.number]
        return _scalar(value)

    async def _decode(self, value: Any) -> dict[str, Any] | None:
        encoding = value.TypeId
        if encoding.is_null():
            return None
        if encoding not in self._of_encoding:
            self._of_encoding[encoding] = await self._type(await self._origin(encoding, NodeIds.HasEncoding))
        kind = self._of_encoding[encoding]
        if kind is None or kind.definition is None:
            raise ValueError(f"the server has no DataTypeDefinition for the structure {encoding.to_string()}")
        data = Buffer(value.Body or b"")
        fields = await self._structure(kind.definition, data)
        if len(data):
            raise ValueError("its value is longer than the server's definition")
        return fields

    async def _structure(self, definition: Any, data: Any) -> dict[str, Any]:
        fields = definition.Fields
        form = ua.StructureType(definition.StructureType).name
        if form.startswith("Union"):
            choice = ua_binary.unpack_uatype(ua.VariantType.UInt32, data)
            if choice > len(fields):
                raise ValueError(f"its union has no field {choice}")
            fields = [fields[choice - 1]] if choice else []
        elif form == "StructureWithOptionalFields":
            mask = ua_binary.unpack_uatype(ua.VariantType.UInt32, data)
            optional = [field.Name for field in fields if field.IsOptional]
            fields = [
                field for field in fields if not field.IsOptional or mask >> optional.index(field.Name) & 1
            ]
        values: dict[str, Any] = {}
        for field in fields:
            kind = await self._type(field.DataType)
            if form.endswith("SubtypedValues") and field.IsOptional:
                kind = _Type(ua.VariantType.ExtensionObject if kind.definition else ua.VariantType.Variant)
            values[field.Name] = await self._field(kind, _dimensions(field.ValueRank, data), data)
        return values

    async def _field(self, kind: _Type, dimensions: list[int], data: Any) -> Any:
        self._parts += 1
        if self._parts > PARTS_MAX:
            raise ValueError(f"its value has more than {PARTS_MAX} parts")
        if dimensions:
            return [await self._field(kind, dimensions[1:], data) for _ in range(dimensions[0])]
        if kind.base is not None:
            return _members(ua_binary.unpack_uatype(kind.base, data), kind.names)
        if kind.definition is None:
            raise ValueError("the server has no DataTypeDefinition for one of its fields")
        return await self._structure(kind.definition, data)


def _dimensions(rank: int, data: Any) -> list[int]:
    if rank > 1:
        return list(ua_binary.unpack_uatype_array(ua.VariantType.Int32, data) or [0])
    return [] if rank < 0 else [ua_binary.unpack_uatype(ua.VariantType.Int32, data)]


def _part(shape: Any, name: str) -> Any:
    return shape.get(name) if isinstance(shape, dict) else None


def _members(value: Any, names: dict[int, str] | None) -> Any:
    if names and isinstance(value, list):
        return [_members(item, names) for item in value]
    return _Member(value, names) if names and type(value) is int else value


def _scalar(value: Any) -> Any:
    match value:
        case float() if not math.isfinite(value):
            raise ValueError(f"its value is {value}")
        case None | int() | float() | str() | bytes():
            return value
        case datetime():
            return value.replace(tzinfo=UTC).isoformat()
        case UUID():
            return str(value)
        case ua.LocalizedText(Text=text) | ua.XmlElement(Value=text):
            return text
        case _ if isinstance(value, ua.StatusCode):
            return value.name
        case _ if isinstance(value, (ua.NodeId, ua.QualifiedName)):
            return value.to_string()
        case _:
            raise ValueError(f"the type {type(value).__name__} is not supported")
