"""Modbus tags: their addresses, and their conversion to and from registers.

This module does no network I/O.
"""

import math
import struct
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from meshfold_connectors.scaling import scaler
from meshfold_core.errors import Rejected

__all__ = ("Tag", "exponent_of")

_Address: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=65_535)] | None
_TABLES: Final = ("holding", "input", "coil", "discrete")
_FORMATS: Final = {
    "int16": "h",
    "uint16": "H",
    "int32": "i",
    "uint32": "I",
    "int64": "q",
    "uint64": "Q",
    "float32": "f",
    "float64": "d",
}
#: SunSpec limits a scale factor to this magnitude, and uses 0x8000 for "not implemented".
EXPONENT_MAX: Final = 10


class Tag(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One value of a device. See `Modbus` for the fields."""

    key: Annotated[str, msgspec.Meta(min_length=1)]
    unit: Annotated[int, msgspec.Meta(ge=0, le=255)] = 1
    holding: _Address = None
    input: _Address = None
    coil: _Address = None
    discrete: _Address = None
    type: (
        Literal["int16", "uint16", "int32", "uint32", "int64", "uint64", "float32", "float64", "string"]
        | None
    ) = None
    length: Annotated[int, msgspec.Meta(ge=1)] | None = None
    bit: Annotated[int, msgspec.Meta(ge=0)] | None = None
    exponent: _Address = None
    missing: int | float | str | tuple[int | float, ...] = ()
    order: Literal["ABCD", "CDAB", "BADC", "DCBA"] | None = None
    scale: float = 1.0
    offset: float = 0.0
    writable: bool = False

    def __post_init__(self) -> None:
        if sum(getattr(self, table) is not None for table in _TABLES) != 1:
            raise ValueError("it needs exactly one of holding, input, coil and discrete")
        self._check_type()
        if self.count > 1 and self.order is None and self.type != "string":
            raise ValueError("set `order` to the byte order in the device's manual: ABCD, CDAB, BADC or DCBA")
        if (
            self.address + self.count > 65_536
            or not math.isfinite(self.scale + self.offset)
            or not self.scale
        ):
            raise ValueError("its address, scale or offset is out of range")
        if self.writable and self.table not in ("holding", "coil"):
            raise ValueError("only holding registers and coils can be written")

    def _check_type(self) -> None:
        if self.is_bit != (self.type is None and self.bit is None):
            raise ValueError(
                f"a register needs a type ({', '.join(_FORMATS)}, string) or a `bit`, and a coil has neither"
            )
        if (self.type == "string") != (self.length is not None):
            raise ValueError("a string needs its `length` in registers, and other types have none")
        if self.type == "string" and (self.order in ("CDAB", "DCBA") or self.missing != ()):
            raise ValueError("a string has the order ABCD or BADC, and no `missing`")
        if self.bit is not None and (self.bit >= 16 * self.count or "int" not in (self.type or "uint16")):
            raise ValueError("`bit` must be within an integer, where 0 is the least significant bit")
        if self._is_scaled and (self.is_bit or self.bit is not None or self.type == "string"):
            raise ValueError("only a number has a scale, an offset or an exponent")
        if self.exponent in range(self.address, self.address + self.count):
            raise ValueError("`exponent` must be the address of another register")
        self._missing_values()

    @property
    def _is_scaled(self) -> bool:
        return (self.scale, self.offset, self.exponent) != (1, 0, None)

    @property
    def table(self) -> str:
        """`holding`, `input`, `coil` or `discrete`."""
        return next(table for table in _TABLES if getattr(self, table) is not None)

    @property
    def address(self) -> int:
        """The zero-based address of its first register, or of its bit."""
        return int(getattr(self, self.table))

    @property
    def is_bit(self) -> bool:
        """Whether it is a coil or a discrete input."""
        return self.table in ("coil", "discrete")

    @property
    def count(self) -> int:
        """The number of its registers or bits."""
        return self.format.size // 2

    @property
    def span(self) -> range:
        """The addresses that must be read in one request."""
        exponent = self.address if self.exponent is None else self.exponent
        return range(min(self.address, exponent), max(self.address + self.count, exponent + 1))

    @property
    def swaps_bytes(self) -> bool:
        """Whether the two bytes of each register must be swapped before `format` applies."""
        return self.order in ("BADC", "CDAB")

    @property
    def format(self) -> struct.Struct:
        """The layout of its raw value."""
        code = f"{2 * self.length}s" if self.length else _FORMATS[self.type or "uint16"]
        return struct.Struct(("<" if self.order in ("CDAB", "DCBA") else ">") + code)

    def _missing_values(self) -> frozenset[float]:
        """Return `missing` as raw values. Manuals also give the bit patterns of signed types and floats."""
        given = self.missing
        if isinstance(given, str):
            given = tuple(float(word) if "." in word else int(word, 0) for word in given.split())
        values: set[float] = set()
        for number in given if isinstance(given, tuple) else (given,):
            layout = struct.Struct(f">{self.format.format[1:]}")
            is_float = "float" in (self.type or "")
            try:
                if is_float or isinstance(number, float):
                    values.update(layout.unpack(layout.pack(number)))
                if isinstance(number, int) and (not is_float or number >> 8 * layout.size - 2 > 0):
                    values.update(layout.unpack(number.to_bytes(layout.size, signed=number < 0)))
            except struct.error, OverflowError:
                raise ValueError(f"`missing` has {number}, which is not a raw value of its type") from None
        return frozenset(values)

    def converter(self, first_address: int) -> Callable[[Any, Sequence[int]], Any] | None:
        """Return the function from a raw value and its response to the value, or None if they are the same.

        The function raises `ValueError` if the device has no value.
        """
        if self.type == "string":
            return lambda raw, _: _text(raw)
        missing = self._missing_values()
        scale = self.scale
        offset = self.offset
        bit = 0 if self.is_bit else self.bit
        is_scaled = self._is_scaled
        scaled = scaler(scale, offset)
        exponent_index = None if self.exponent is None else self.exponent - first_address

        def convert(raw: Any, words: Sequence[int]) -> Any:
            if raw in missing:
                raise ValueError(f"the device has no value: it reports {raw}")
            if bit is not None:
                return bool(raw >> bit & 1)
            if exponent_index is not None:
                return scaler(scale, offset, exponent_of(words[exponent_index]))(raw)
            return scaled(raw) if is_scaled else raw

        return convert if missing or is_scaled or bit is not None else None

    def encode(self, value: object, exponent: int = 0) -> list[int]:
        """Return the registers or the coil for a value. For a `bit`, all other bits are 0.

        :raises Rejected: if the tag cannot have the value
        """
        try:
            data = self._pack(value, exponent)
        except struct.error, OverflowError:
            raise Rejected(f"{value} does not fit {self.key}, which is a {self.type}") from None
        return list(struct.unpack(f"{'<' if self.swaps_bytes else '>'}{self.count}H", data))

    def _pack(self, value: object, exponent: int) -> bytes:
        if self.type == "string":
            if isinstance(value, str) and value.isprintable() and len(value.encode()) <= self.format.size:
                return self.format.pack(value.encode())
        elif self.is_bit or self.bit is not None:
            if value in (0, 1):
                return struct.pack(self.format.format.upper(), bool(value) << (self.bit or 0))
        elif isinstance(value, int | float) and math.isfinite(value):
            raw = scaler(1, 0, -exponent)((value - self.offset) / self.scale) if self._is_scaled else value
            return self.format.pack(raw if "float" in (self.type or "") else round(raw))
        raise Rejected(f"{self.key} cannot have the value {value!r:.40}")


def exponent_of(word: int) -> int:
    """Return the power of ten in a register. Raises `ValueError` if it is not a valid scale factor."""
    exponent = word - (word >> 15 << 16)
    if abs(exponent) > EXPONENT_MAX:
        raise ValueError(f"its exponent is {exponent}, which is not a valid scale factor")
    return exponent


def _text(raw: bytes) -> str:
    text = raw.partition(b"\0")[0].decode(errors="surrogateescape").rstrip()
    if not text.isprintable():
        raise ValueError(f"its registers are not printable UTF-8: {raw.hex():.64}")
    return text
