"""Reads a list of Modbus tags, from the settings or from a table."""

import difflib
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_connectors.modbus_tags import Tag
from meshfold_connectors.tables.header import Columns
from meshfold_connectors.tables.rows import RowFormat, RowParser
from meshfold_core.errors import ConfigError

__all__ = ("read_tags",)

_COLUMNS: Final = Columns(Tag.__struct_fields__, frozenset({"key"}), frozenset({"scale", "offset"}))
_INTEGERS: Final = ("unit", "holding", "input", "coil", "discrete", "length", "bit", "exponent")
#: A tag without one of these is still valid, but has another value.
_OPTIONAL: Final = ("unit", "bit", "exponent", "missing", "scale", "offset")
_BOOLS: Final = {"yes": "true", "no": "false", "wahr": "true", "falsch": "false"}
_SAVE_AS: Final = 'save it in UTF-8, which Excel calls "CSV UTF-8"'


def read_tags(given: PathSetting | Sequence[Mapping[str, Any]]) -> dict[str, Tag]:
    """Return tags by key, from a list or from a table whose header names their fields.

    :raises ConfigError: if the file cannot be read, there is no tag, or one is invalid
    """
    if isinstance(given, PathSetting):
        tags = [_tag(row, place) for place, row in _rows(AllowedPath.of(given))]
    else:
        tags = [_tag(row, f"tag {number}") for number, row in enumerate(given, 1)]
    twice = [key for key, count in Counter(tag.key for tag in tags).items() if count > 1]
    if twice or not tags:
        raise ConfigError(f"the key {twice[0]} occurs twice" if twice else "there are no tags", item="tags")
    return {tag.key: tag for tag in tags}


def _tag(row: Mapping[str, Any], place: str) -> Tag:
    try:
        return msgspec.convert(row, Tag, strict=False)
    except msgspec.ValidationError as error:
        field = re.search(r"at `\$\.(\w+)", str(error))
        cell = f" with {field[1]} = {row[field[1]]!r:.60}" if field and field[1] in row else ""
        raise ConfigError(f"{place} is not valid{cell}: {error}", item="tags") from None


def _rows(path: AllowedPath) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the place and the fields of each tag."""
    try:
        data = path.read()
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}", item="tags") from None
    parser = RowParser(RowFormat(), data, _COLUMNS)
    if (header := parser.header) is None:
        return
    if not header.is_usable:
        fix = _SAVE_AS if header.is_garbled else "begin the table with the names of the fields, such as `key`"
        raise ConfigError(f"cannot read {path}: {header.problem}", fix=fix, item="tags")
    suspects = _suspects(header.names)
    line = parser.count_lines(data[: header.end]) + 1
    for row in parser.rows(data[header.end :], b"", is_final=True, is_stuck=False):
        place = f"line {line} of {path}"
        line += parser.count_lines(row.raw)
        if row.error:
            raise ConfigError(
                f"{place} is not valid: {row.error}", fix=_SAVE_AS * row.is_garbled, item="tags"
            )
        cells = msgspec.json.decode(row.message or b"{}", type=dict[str, str])
        for name, field in suspects.items():
            if re.fullmatch(r"[-+\d.,]+", cells.get(name, "")):
                fix = f"name it `{field}`, or else give it a name that is less similar"
                raise ConfigError(
                    f"{place} has a number in the unknown column {name!r:.60}", fix=fix, item="tags"
                )
        if fields := {
            name: _value(name, cell) for name, cell in cells.items() if cell and name in _COLUMNS.names
        }:
            yield place, fields


def _suspects(names: Sequence[str]) -> dict[str, str]:
    """Return the further columns that may be meant as a field, so that ignoring them would change values."""
    absent = [field for field in _OPTIONAL if field not in names]
    return {
        name: field
        for name in names
        if name not in _COLUMNS.names
        for word in re.findall(r"[a-z]+", name[:100].lower())
        for field in difflib.get_close_matches(word, absent, 1, 0.65)
    }


def _value(name: str, cell: str) -> object:
    """Convert what spreadsheets and manuals spell differently."""
    if name in _INTEGERS and re.fullmatch(r"[0-9]{1,10}|0[xX][0-9a-fA-F]{1,8}", cell):
        return int(cell, 16 if "x" in cell.lower() else 10)
    if name in _COLUMNS.numbers:
        return cell.removeprefix("+")
    if name == "writable":
        return _BOOLS.get(cell.lower(), cell.lower())
    return {"type": cell.lower(), "order": cell.upper()}.get(name, cell)
