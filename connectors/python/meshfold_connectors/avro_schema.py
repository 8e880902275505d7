"""Converts Avro data to JSON with fastavro, at a cost that is in proportion to its size.

fastavro has no limits of its own. Some Avro values take no bytes, so a few bytes could produce any number of
them, and deep nesting would overflow the stack of the process. A schema is therefore measured before its use.
"""

import io
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

import fastavro
import msgspec
from fastavro.read import LOGICAL_READERS

__all__ = ("AvroSchema",)

DEPTH_MAX: Final = 64
NAME_CHARS_MAX: Final = 255
#: The values that one byte may produce, such as nested records and fields of the type `null`.
IMPLIED_VALUES_MAX: Final = 256
#: The values of a message, and the names of its fields and enum symbols.
VALUES_MAX: Final = 1 << 21
NAMES_BYTES_MAX: Final = 64 << 20
#: The time to convert a decimal grows with the square of its size.
DECIMAL_BYTES_MAX: Final = 128
_BOUNDED_DECIMAL: Final = "meshfold-decimal"


def _read_decimal(data: bytes, schema: Any, _: object) -> Decimal:
    if len(data) > DECIMAL_BYTES_MAX:
        raise ValueError(f"a decimal has more than {DECIMAL_BYTES_MAX} bytes")
    return Decimal(f"{int.from_bytes(data, signed=True)}E-{schema.get('scale', 0)}")


LOGICAL_READERS.update({f"{kind}-{_BOUNDED_DECIMAL}": _read_decimal for kind in ("bytes", "fixed")})


class AvroSchema:
    """The schema with which messages were written.

    :param references: the schemas of the named types that it uses, each after those that it uses itself
    :raises ValueError: if it is invalid, contains itself, or exceeds a limit
    """

    def __init__(self, text: str, references: Sequence[str] = ()) -> None:
        named: dict[str, Any] = {}
        try:
            for reference in references:
                fastavro.parse_schema(msgspec.json.decode(reference), named)
            # fastavro would parse anything but a record again for each message.
            field = {"name": "value", "type": msgspec.json.decode(text)}
            self._parsed = fastavro.parse_schema(
                {"type": "record", "name": "_MeshfoldMessage", "fields": [field]}, named
            )
            measure = _Measure(named)
            measure.of(self._parsed, 0)
        except Exception as error:  # noqa: BLE001 - fastavro raises whatever a malformed schema causes
            raise ValueError(_text_of(error)) from None
        values_max = min(VALUES_MAX, NAMES_BYTES_MAX // measure.name_chars)
        self._reads_max = values_max // (1 + measure.implied_values)

    def to_json(self, data: bytes) -> bytes:
        """Return one value as JSON. Raises `ValueError` if it is damaged, or has too many values."""
        stream = _LimitedStream(data, self._reads_max)
        try:
            message: Any = fastavro.schemaless_reader(stream, self._parsed)
        except Exception as error:  # noqa: BLE001 - the same applies to damaged data
            raise ValueError(_text_of(error)) from None
        if stream.tell() < len(data):
            raise ValueError(f"{len(data) - stream.tell()} bytes follow its value")
        return msgspec.json.encode(message["value"])


def _text_of(error: Exception) -> str:
    return (str(error) if type(error) is ValueError else f"{type(error).__name__}: {error}")[:200]


class _LimitedStream(io.BytesIO):
    def __init__(self, data: bytes, reads_max: int) -> None:
        super().__init__(data)
        self._reads_left = reads_max

    def read(self, size: int | None = -1, /) -> bytes:
        self._reads_left -= 1
        if self._reads_left < 0:
            raise ValueError("it has too many values; send smaller messages")
        data = super().read(size)
        if len(data) != size:
            raise ValueError("it ends within a value")
        return data


class _Cost(NamedTuple):
    """What a value of one type costs."""

    #: the values that it has without a byte of their own
    implied_values: int = 0
    takes_bytes: bool = True
    depth: int = 1


class _Measure:
    """Finds the largest costs in a parsed schema, and gives its decimals the reader that has a limit."""

    def __init__(self, named: dict[str, Any]) -> None:
        self._named = named
        #: by the name of a record. None while its fields are measured
        self._records: dict[str, _Cost | None] = {}
        self.implied_values = 0
        self.name_chars = 1

    def of(self, schema: Any, outer_depth: int) -> _Cost:
        """Return the cost of a type. Raises `ValueError` if it exceeds a limit."""
        cost = _Cost() if outer_depth > DEPTH_MAX else self._cost(schema, outer_depth + 1)
        if outer_depth + cost.depth > DEPTH_MAX:
            raise ValueError(f"its types are nested more than {DEPTH_MAX} deep")
        if cost.implied_values > IMPLIED_VALUES_MAX:
            raise ValueError(f"one byte can stand for more than {IMPLIED_VALUES_MAX} values")
        self.implied_values = max(self.implied_values, cost.implied_values)
        return cost

    def _cost(self, schema: Any, depth: int) -> _Cost:
        match schema:
            case "null" | {"type": "null"} | {"type": "fixed", "size": 0}:
                return _Cost(implied_values=1, takes_bytes=False)
            case str() if schema in self._named:
                return self._cost(self._named[schema], depth)
            case [*members]:
                return _Cost(depth=1 + max((self.of(member, depth).depth for member in members), default=0))
            case {"type": "record" | "error"}:
                return self._record(schema, depth)
            case {"type": "array", "items": items}:
                item = self.of(items, depth)
                if not item.takes_bytes:
                    raise ValueError("the items of an array take no bytes")
                return _Cost(depth=1 + item.depth)
            case {"type": "map", "values": values}:
                return _Cost(depth=1 + self.of(values, depth).depth)
            case {"type": "enum", "symbols": symbols}:
                self._add_names(symbols)
            case {"logicalType": "decimal"}:
                schema["logicalType"] = _BOUNDED_DECIMAL
            case _:
                pass
        return _Cost()

    def _record(self, schema: Any, depth: int) -> _Cost:
        name = schema["name"]
        if name not in self._records:
            self._records[name] = None
            self._add_names([field["name"] for field in schema["fields"]])
            fields = [self.of(field["type"], depth) for field in schema["fields"]]
            self._records[name] = _Cost(
                1 + sum(field.implied_values for field in fields),
                any(field.takes_bytes for field in fields),
                1 + max((field.depth for field in fields), default=0),
            )
        if (cost := self._records[name]) is None:
            raise ValueError(f"the record {name} contains itself, which is not supported")
        return cost

    def _add_names(self, names: Sequence[object]) -> None:
        for name in names:
            if not isinstance(name, str) or len(name) > NAME_CHARS_MAX:
                raise ValueError(f"a name is not a text of at most {NAME_CHARS_MAX} characters")
            self.name_chars = max(self.name_chars, len(name))
