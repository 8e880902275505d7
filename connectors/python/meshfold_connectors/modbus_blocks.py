"""Groups Modbus tags into requests, and decodes the responses. This module does no network I/O."""

import math
import struct
from collections.abc import Iterable, Sequence
from typing import Any, Final

from meshfold_connectors.modbus_tags import Tag
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Reading

__all__ = ("REGISTERS_MAX", "Block", "blocks_of")

#: The protocol's limit for one read request.
REGISTERS_MAX: Final = 125


class Block:
    """Tags of one unit and table that one request reads. Their decoding is planned once."""

    def __init__(self, *tags: Tag) -> None:
        self.tags = tags
        self.unit = tags[0].unit
        self.table = tags[0].table
        self.is_bit = tags[0].is_bit
        self.address = min(tag.span.start for tag in tags)
        self.size = max(tag.span.stop for tag in tags) - self.address
        self._plan = [
            (
                tag.key,
                tag.format.unpack_from,
                2 * (tag.address - self.address + (self.size if tag.swaps_bytes else 0)),
                tag.converter(self.address),
            )
            for tag in tags
        ]

    def halves(self) -> list[Block]:
        """Split a block that has several tags."""
        middle = len(self.tags) // 2
        return [Block(*self.tags[:middle]), Block(*self.tags[middle:])]

    def bad(self, reason: str) -> list[Reading]:
        """Return a bad reading for each tag."""
        return [Reading(key=tag.key, quality="bad", reason=reason) for tag in self.tags]

    def decode(self, words: Sequence[int], time_ns: int, *, numeric: bool) -> list[Reading]:
        """Return the readings of a response.

        :param numeric: whether a bit becomes 0 or 1
        """
        # With a second, byte-swapped copy, `struct` can read all four byte orders in place.
        data = struct.pack(f">{self.size}H", *words) + struct.pack(f"<{self.size}H", *words)
        readings: list[Reading] = []
        for key, unpack, offset, convert in self._plan:
            value: Any = unpack(data, offset)[0]
            if convert is not None:
                try:
                    value = convert(value, words)
                except ValueError as error:
                    readings.append(Reading(key=key, quality="bad", reason=str(error)))
                    continue
                if numeric and type(value) is bool:
                    value = int(value)
            if type(value) is float and not math.isfinite(value):
                readings.append(Reading(key=key, quality="bad", reason=f"its value is {value}"))
            else:
                readings.append(Reading(value, key, time_ns))
        return readings


def blocks_of(tags: Iterable[Tag], size_max: int = REGISTERS_MAX) -> list[Block]:
    """Merge adjacent tags into requests of at most `size_max` registers or bits.

    A device might reject a register that belongs to no tag. A request includes one only if it lies between a
    value and its exponent.

    :raises ConfigError: if a tag does not fit into one request
    """
    groups: list[list[Tag]] = []
    table = None
    start = 0
    stop = 0
    for tag in sorted(tags, key=lambda tag: (tag.unit, tag.table, tag.span.start)):
        span = tag.span
        if len(span) > size_max:
            what = (
                f"the tag {tag.key} needs {len(span)} registers in one request, but the limit is {size_max}"
            )
            raise ConfigError(what, fix="check its addresses, and registers_max", item="tags")
        if table != (tag.unit, tag.table) or span.start > stop or span.stop - start > size_max:
            groups.append([])
            table = (tag.unit, tag.table)
            start = span.start
            stop = span.stop
        groups[-1].append(tag)
        stop = max(stop, span.stop)
    return [Block(*group) for group in groups]
