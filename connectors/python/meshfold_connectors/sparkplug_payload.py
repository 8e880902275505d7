"""Decodes the payloads of Sparkplug B, with protobuf.

The field numbers and data types are those of the Sparkplug specification 3.0.0, section 6.4 (ISO/IEC 20237).
Fields that no reading needs are left out.
"""

import struct
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from meshfold_core.ports.message_budget import MessageBudget

__all__ = ("TEMPLATE", "Payload", "parse_payload", "rebirth_request", "text_bytes", "type_name", "value_of")

#: A payload up to this size is parsed without measuring it, because it cannot take more than a few MB.
UNMEASURED_BYTES_MAX: Final = 64 << 10
#: The limits for a larger payload, on all levels together.
FIELDS_MAX: Final = 1 << 21
MESSAGE_METRICS_MAX: Final = 65_536
DEPTH_MAX: Final = 100
#: The wire types of protobuf, and the sizes of those that have a fixed one.
_VARINT: Final = 0
_DELIMITED: Final = 2
_FIXED_BYTES: Final = {1: 8, 5: 4}
_MALFORMED: Final = "it is not a payload of Sparkplug B"
_SCALARS: Final = (
    ("int_value", "uint32"),
    ("long_value", "uint64"),
    ("float_value", "float"),
    ("double_value", "double"),
    ("boolean_value", "bool"),
    ("string_value", "string"),
)


def _scalars(first: int) -> dict[int, tuple[str, str]]:
    return dict(enumerate(_SCALARS, first))


#: The name and type of each field, by message and number. `*` marks a repeated field.
_MESSAGES: Final[dict[str, dict[int, tuple[str, str]]]] = {
    "Payload": {
        1: ("timestamp", "uint64"),
        2: ("metrics", "*Metric"),
        3: ("seq", "uint64"),
        4: ("uuid", "string"),
        5: ("body", "bytes"),
    },
    "Metric": {
        1: ("name", "string"),
        2: ("alias", "uint64"),
        3: ("timestamp", "uint64"),
        4: ("datatype", "uint32"),
        5: ("is_historical", "bool"),
        7: ("is_null", "bool"),
        9: ("properties", "PropertySet"),
        **_scalars(10),
        16: ("bytes_value", "bytes"),
        17: ("dataset_value", "DataSet"),
        18: ("template_value", "Template"),
    },
    "PropertySet": {1: ("keys", "*string"), 2: ("values", "*PropertyValue")},
    "PropertyValue": _scalars(3),
    "DataSet": {2: ("columns", "*string"), 3: ("types", "*uint32"), 4: ("rows", "*Row")},
    "Row": {1: ("elements", "*Cell")},
    "Cell": _scalars(1),
    "Template": {2: ("metrics", "*Metric"), 5: ("is_definition", "bool")},
}
_NAMES: Final = (
    *("Unknown", "Int8", "Int16", "Int32", "Int64", "UInt8", "UInt16", "UInt32", "UInt64", "Float", "Double"),
    *("Boolean", "String", "DateTime", "Text", "UUID", "DataSet", "Bytes", "File", "Template"),
    *("PropertySet", "PropertySetList", "Int8Array", "Int16Array", "Int32Array", "Int64Array", "UInt8Array"),
    *(
        "UInt16Array",
        "UInt32Array",
        "UInt64Array",
        "FloatArray",
        "DoubleArray",
        "BooleanArray",
        "StringArray",
    ),
    "DateTimeArray",
)
TEMPLATE: Final = _NAMES.index("Template")
#: The `struct` format of each type of numbers. Arrays are little-endian.
_FORMATS: Final = dict(zip(_NAMES[1:11], "bhiqBHIQfd", strict=True)) | {"DateTime": "q"}


def _payload_class() -> Any:
    file = descriptor_pb2.FileDescriptorProto(name="sparkplug.proto", package="sparkplug")
    kinds = descriptor_pb2.FieldDescriptorProto
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for number, (field_name, kind) in fields.items():
            label = kinds.LABEL_REPEATED if kind.startswith("*") else kinds.LABEL_OPTIONAL
            field = message.field.add(name=field_name, number=number, label=label)
            if (plain := kind.removeprefix("*")) in _MESSAGES:
                field.type = kinds.TYPE_MESSAGE
                field.type_name = f".sparkplug.{plain}"
            else:
                field.type = getattr(kinds, f"TYPE_{plain.upper()}")
    pool: Any = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("sparkplug.Payload"))


Payload: Final[Any] = _payload_class()


def parse_payload(data: bytes, budget: MessageBudget) -> Any:
    """Return a `Payload`, decompressed if necessary. Raises `ValueError` or `TooLarge`."""
    payload = _parse(data, budget)
    return (
        _parse(budget.decompress(payload.body), budget) if payload.uuid == "SPBV1.0_COMPRESSED" else payload
    )


def _parse(data: bytes, budget: MessageBudget) -> Any:
    if len(data) > UNMEASURED_BYTES_MAX:
        _measure(data, budget)
    try:
        return Payload.FromString(data)
    except DecodeError as error:
        raise ValueError(f"{_MALFORMED}: {error}") from None


def _measure(data: bytes, budget: MessageBudget) -> None:
    """Charge for the objects that protobuf would create. It has no limit, and makes 100 bytes of two."""
    enclosing = [(_MESSAGES["Payload"], len(data))]
    at = 0
    metrics = 0
    for _ in range(FIELDS_MAX):
        if at >= len(data):
            return
        while at >= enclosing[-1][1]:
            enclosing.pop()
        number, at, end = _field(data, at)
        _, kind = enclosing[-1][0].get(number, ("", ""))
        fields = _MESSAGES.get(kind.removeprefix("*"))
        if fields or kind.startswith("*"):
            budget.charge(values=max(1, end - at) if kind == "*uint32" else 1)
        metrics += kind == "*Metric"
        if metrics > MESSAGE_METRICS_MAX:
            break
        if end > enclosing[-1][1] or len(enclosing) > DEPTH_MAX:
            raise ValueError(_MALFORMED)
        if fields:
            enclosing.append((fields, end))
        else:
            at = end
    raise ValueError(
        f"it has more than {MESSAGE_METRICS_MAX} metrics or {FIELDS_MAX} fields; send smaller messages"
    )


def _field(data: bytes, at: int) -> tuple[int, int, int]:
    """Return the number of a field, and the start and the end of its content. A number has no content."""
    tag, at = _varint(data, at)
    wire_type = tag & 7
    size = 0
    if wire_type == _DELIMITED:
        size, at = _varint(data, at)
    elif wire_type == _VARINT:
        _, at = _varint(data, at)
    elif wire_type in _FIXED_BYTES:
        at += _FIXED_BYTES[wire_type]
    else:
        raise ValueError(_MALFORMED)
    return tag >> 3, at, at + size


def _varint(data: bytes, at: int) -> tuple[int, int]:
    number = 0
    for index, byte in enumerate(data[at : at + 10]):
        number |= (byte & 127) << 7 * index
        if not byte & 128:
            return number, at + index + 1
    raise ValueError(_MALFORMED)


def text_bytes(text: str | bytes) -> int:
    """Return the most that a string takes in memory or as JSON. Protobuf gives bytes for invalid UTF-8."""
    return len(text) * (1 if isinstance(text, str) and text.isascii() and text.isprintable() else 6)


def rebirth_request(now_ms: int) -> bytes:
    """Return the payload of the command that makes an edge node publish its births again."""
    payload = Payload(timestamp=now_ms)
    datatype = _NAMES.index("Boolean")
    payload.metrics.add(name="Node Control/Rebirth", timestamp=now_ms, datatype=datatype, boolean_value=True)
    return bytes(payload.SerializeToString())


def type_name(datatype: int) -> str:
    """Return the name of a data type."""
    return _NAMES[datatype] if datatype < len(_NAMES) else _NAMES[0]


def value_of(holder: Any, datatype: int, budget: MessageBudget) -> object:
    """Return the value of a metric, a property or a cell as plain data, or None if it has none.

    :raises ValueError: if it does not fit its data type, or needs a data type that is unknown
    :raises TooLarge: if it exceeds the budget
    """
    values = [value for field, value in holder.ListFields() if field.name.endswith("_value")]
    if not values:
        return None
    value = values[-1]
    name = type_name(datatype)
    if isinstance(value, bytes):
        budget.charge(2 * len(value))
        return _array(value, name.removesuffix("Array"), budget) if name.endswith("Array") else value.hex()
    if name == "DataSet" and hasattr(value, "rows"):
        columns = list(value.columns)
        # Each row repeats the names of the columns.
        budget.charge(len(value.rows) * sum(map(text_bytes, columns)), len(value.rows) * (1 + len(columns)))
        return [
            {
                column: value_of(cell, kind, budget)
                for column, kind, cell in zip(columns, value.types, row.elements, strict=True)
            }
            for row in value.rows
        ]
    if isinstance(value, str):
        budget.charge(text_bytes(value))
    if isinstance(value, bool | float | str):
        return value
    if not isinstance(value, int) or (form := _FORMATS.get(name, "f")) in "fd":
        raise ValueError(f"its value does not fit the data type {name}")
    # A negative number is sent as its two's complement, in the width of its type or of its field.
    bits = 8 * struct.calcsize(f"<{form}")
    if form.isupper():
        return value
    signed: int = (value + (1 << bits - 1)) % (1 << bits) - (1 << bits - 1)
    if value not in (signed % (1 << width) for width in (bits, max(bits, 32), 64)):
        raise ValueError(f"its value does not fit the data type {name}")
    return signed


def _array(data: bytes, item: str, budget: MessageBudget) -> list[Any]:
    if item == "String":
        budget.charge(4 * len(data), data.count(0))
        return data.decode().removesuffix("\0").split("\0") if data else []
    if item == "Boolean":
        count = int.from_bytes(data[:4], "little")
        bits = data[4:]
        if count > 8 * len(bits):
            raise ValueError("its array is shorter than its count")
        budget.charge(values=count)
        return [bool(bits[at // 8] & 128 >> at % 8) for at in range(count)]
    if len(data) % struct.calcsize(form := f"<{_FORMATS[item]}"):
        raise ValueError("its array ends within an item")
    budget.charge(values=len(data) // struct.calcsize(form))
    return [number for (number,) in struct.iter_unpack(form, data)]
