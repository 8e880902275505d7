"""Modbus tags: their addresses, their conversion to and from registers, and their grouping into requests.

This module does no network I/O.
"""

from __future__ import annotations

import csv
import io
import math
import struct
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeAlias

import msgspec

from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_core.errors import ConfigError, Rejected

__all__ = ("Block", "Tag", "blocks_of", "read_tags")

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
#: Registers or bits of one request.
BLOCK_MAX: Final = 125


class Tag(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One value of a device. See `Modbus` for the fields."""

    key: Annotated[str, msgspec.Meta(min_length=1)]
    unit: Annotated[int, msgspec.Meta(ge=0, le=255)] = 1
    holding: _Address = None
    input: _Address = None
    coil: _Address = None
    discrete: _Address = None
    type: Literal["int16", "uint16", "int32", "uint32", "int64", "uint64", "float32", "float64"] | None = None
    order: Literal["ABCD", "CDAB", "BADC", "DCBA"] | None = None
    scale: float = 1.0
    offset: float = 0.0
    writable: bool = False

    def __post_init__(self) -> None:
        if sum(getattr(self, table) is not None for table in _TABLES) != 1:
            raise ValueError("it needs exactly one of holding, input, coil and discrete")
        if self.is_bit != (self.type is None):
            raise ValueError(f"a register needs a type ({', '.join(_FORMATS)}), and a bit has none")
        if self.count > 1 and self.order is None:
            raise ValueError("set `order` to the byte order in the device's manual: ABCD, CDAB, BADC or DCBA")
        if (
            self.address + self.count > 65_536
            or not math.isfinite(self.scale + self.offset)
            or not self.scale
        ):
            raise ValueError("its address, scale or offset is out of range")
        if self.writable and self.table not in ("holding", "coil"):
            raise ValueError("only holding registers and coils can be written")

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
        return 1 if self.type is None else struct.calcsize(f">{_FORMATS[self.type]}") // 2

    def _reordered(self, words: Sequence[int]) -> list[int]:
        """Convert between the order of the device and that with the most significant byte first."""
        swapped = (
            [word >> 8 | (word & 0xFF) << 8 for word in words] if self.order in ("BADC", "DCBA") else [*words]
        )
        return swapped[::-1] if self.order in ("CDAB", "DCBA") else swapped

    def decode(self, words: Sequence[int]) -> bool | int | float:
        """Return the value of its registers or its bit."""
        if self.type is None:
            return bool(words[0])
        data = struct.pack(f">{self.count}H", *self._reordered(words))
        number: int | float = struct.unpack(f">{_FORMATS[self.type]}", data)[0]
        return number if (self.scale, self.offset) == (1, 0) else number * self.scale + self.offset

    def encode(self, value: object) -> list[int]:
        """Return the registers or the bit for a value. Raises `Rejected` if the tag cannot have it."""
        if (
            not isinstance(value, int | float)
            or not math.isfinite(value)
            or (self.is_bit and value not in (0, 1))
        ):
            raise Rejected(f"{self.key} cannot have the value {value!r:.40}")
        if self.type is None:
            return [int(value)]
        number = value if (self.scale, self.offset) == (1, 0) else (value - self.offset) / self.scale
        try:
            data = struct.pack(f">{_FORMATS[self.type]}", number if "float" in self.type else round(number))
        except (struct.error, OverflowError):
            raise Rejected(f"{value} does not fit {self.key}, which is a {self.type}") from None
        return self._reordered(struct.unpack(f">{self.count}H", data))


class Block(NamedTuple):
    """Tags that one request reads."""

    unit: int
    table: str
    address: int
    size: int
    tags: tuple[Tag, ...]

    @classmethod
    def of(cls, *tags: Tag) -> Block:
        """Return the block of tags of one unit and table, sorted by address."""
        first = tags[0]
        end = max(tag.address + tag.count for tag in tags)
        return cls(first.unit, first.table, first.address, end - first.address, tags)


def blocks_of(tags: Iterable[Tag]) -> list[Block]:
    """Merge adjacent tags into as few requests as possible.

    No request includes a register that belongs to no tag, because the device might reject it.
    """
    blocks: list[Block] = []
    for tag in sorted(tags, key=lambda tag: (tag.unit, tag.table, tag.address)):
        last = blocks[-1] if blocks else None
        if (
            last is not None
            and (last.unit, last.table) == (tag.unit, tag.table)
            and tag.address <= last.address + last.size
            and tag.address + tag.count - last.address <= BLOCK_MAX
        ):
            blocks[-1] = Block.of(*last.tags, tag)
        else:
            blocks.append(Block.of(tag))
    return blocks


def read_tags(given: PathSetting | Sequence[Mapping[str, Any]]) -> dict[str, Tag]:
    """Return tags by key, from a list or from a CSV file with their fields as its first line.

    :raises ConfigError: if the file cannot be read, there is no tag, or one is invalid
    """
    rows = _csv_rows(AllowedPath.of(given)) if isinstance(given, PathSetting) else given
    tags: list[Tag] = []
    for number, row in enumerate(rows, 1):
        try:
            tags.append(msgspec.convert(row, Tag, strict=False))
        except msgspec.ValidationError as error:
            raise ConfigError(f"tag {number} is not valid: {error}", item="tags") from None
    twice = [key for key, count in Counter(tag.key for tag in tags).items() if count > 1]
    if twice or not tags:
        raise ConfigError(f"the key {twice[0]} occurs twice" if twice else "there are no tags", item="tags")
    return {tag.key: tag for tag in tags}


def _csv_rows(path: AllowedPath) -> list[dict[str, Any]]:
    try:
        with io.StringIO(path.read().decode("utf-8-sig"), newline="") as file:
            reader = csv.DictReader(file, skipinitialspace=True)
            if "key" not in (reader.fieldnames or ()):
                raise ConfigError(f"the first line of {path} has no column `key`", item="tags")
            return [{str(name): cell for name, cell in row.items() if cell} for row in reader]
    except (OSError, UnicodeError, csv.Error) as error:
        reason = getattr(error, "strerror", None) or "it is not CSV in UTF-8"
        raise ConfigError(f"cannot read {path}: {reason}", item="tags") from None
