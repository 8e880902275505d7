"""Parsing of untrusted TOML and JSON.

Every error is a `WiringError` that names a line or a path.
"""

import contextlib
import difflib
import json
import os
import re
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

import msgspec

from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.files import sync_path
from meshfold_core.text import decode_text
from meshfold_core.toml import parse_toml

__all__ = ("FILE_BYTES_MAX", "Syntax", "convert", "located", "parse", "read_file", "syntax_of", "write_file")

Syntax: TypeAlias = Literal["toml", "json"]

FILE_BYTES_MAX: Final = 64 * 1024 * 1024
DEPTH_MAX: Final = 64
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


def syntax_of(path: str | Path) -> Syntax:
    """Return the syntax of a file: JSON if its name ends with `.json`, else TOML."""
    return "json" if Path(path).suffix.lower() == ".json" else "toml"


def read_file(path: str | Path) -> bytes:
    """Return the contents of a file. An oversized file is read only far enough for `parse` to reject it."""
    try:
        with Path(path).open("rb") as file:
            return file.read(FILE_BYTES_MAX + 1)
    except (OSError, TypeError, ValueError) as error:
        raise WiringError(
            f"cannot read {path!s:.300}: {getattr(error, 'strerror', error)}", item=str(path)
        ) from None


def write_file(path: str | Path, data: bytes, *, follow_link: bool = False) -> None:
    """Replace a file atomically. It keeps its permissions, and is on disk on return.

    :param follow_link: if `path` is a symbolic link, replace the file that it leads to.
        Only for a name that the user gave.
    """
    target = Path(os.path.realpath(path) if follow_link else path)
    fresh = target.parent / f".meshfold-{os.urandom(8).hex()}"
    try:
        if not follow_link and target.is_symlink():
            raise WiringError(
                f"cannot write {path}: it is a symbolic link",
                fix="remove the link, or name another file",
                item=str(path),
            )
        if target.exists() and not target.is_file():
            raise WiringError(f"cannot write {path}: it is not a regular file", item=str(path))
        with fresh.open("xb") as file:
            if target.exists():
                fresh.chmod(stat.S_IMODE(target.stat().st_mode))
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        fresh.replace(target)
        sync_path(target.parent)
    except OSError as error:
        with contextlib.suppress(OSError):
            fresh.unlink()
        raise WiringError(f"cannot write {path}: {error.strerror}", item=str(path)) from None


def parse(data: bytes | str, syntax: Syntax, name: str) -> dict[str, Any]:
    """Parse a document. It contains only what JSON can contain, with ints of 64 bits and no repeated keys.

    :param name: the name of the file, for errors
    """
    if len(data) > FILE_BYTES_MAX:
        raise WiringError(
            f"{name} has more than {FILE_BYTES_MAX} bytes", fix="check that this is the right file", item=name
        )
    try:
        text = data if isinstance(data, str) else decode_text(data)
        document = parse_toml(text) if syntax == "toml" else json.loads(text, object_pairs_hook=_unique)
        if not isinstance(document, dict):
            raise WiringError(f"{name}: line 1 does not begin an object", item=name)
        _check(document, [])
    except RecursionError:
        raise WiringError(f"{name} is more than {DEPTH_MAX} levels deep", item=name) from None
    except ValueError as error:
        raise WiringError(f"{name}: {error!s:.400}", item=name) from None
    return document


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    table: dict[str, Any] = {}
    for key, value in pairs:
        if key in table:
            raise ValueError(f"the key {key!r:.100} occurs twice")
        table[key] = value
    return table


def _check(value: object, path: list[object]) -> None:
    problem = ""
    if len(path) > DEPTH_MAX:
        problem = f"is more than {DEPTH_MAX} levels deep"
    elif isinstance(value, (dict, list)):
        items: Iterable[tuple[object, object]] = (
            value.items() if isinstance(value, dict) else enumerate(value)
        )
        for key, item in items:
            _check(key, path)
            _check(item, [*path, key])
    elif isinstance(value, str):
        problem = "is not valid Unicode" if _SURROGATE.search(value) else ""
    elif isinstance(value, int):
        problem = "" if -(2**63) <= value < 2**64 else "has more than 64 bits"
    elif value is not None and not isinstance(value, float):
        problem = "is a date or time; put it in quotes"
    if problem:
        raise ValueError(f"{'.'.join(map(str, path)):.200} {problem}")


def convert[T](document: object, kind: type[T], where: str) -> T:
    """Convert a part of a document to its type.

    :param where: the file and the path of the part, for errors
    """
    try:
        return msgspec.convert(document, kind)
    except MeshfoldError as error:
        raise located(error, where) from None
    except msgspec.ValidationError as error:
        unknown = re.fullmatch(r"Object contains unknown field `(.{0,100})`", str(error))
        if unknown is None:
            raise WiringError(f"{where}: {error!s:.400}", item=where) from None
        keys: list[str] = list(getattr(kind, "__struct_encode_fields__", ()))
        near = difflib.get_close_matches(unknown[1], keys, n=1)
        fix = f"did you mean {near[0]}?" if near else f"the keys are {', '.join(keys)}"
        raise WiringError(f"{where}: unknown key {unknown[1]!r}", fix=fix, item=where) from None


def located(error: MeshfoldError, where: str) -> MeshfoldError:
    """Return the same error with a place in a file in front of its message."""
    return type(error)(f"{where}: {error.what}", fix=error.fix, **error.fields)
