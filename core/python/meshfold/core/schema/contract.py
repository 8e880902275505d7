"""Conversions between versions of a schema: which events a reader accepts in addition to its own version.

Rules: events are converted when they enter the reader's graph, so everything behind that sees one schema. Unregistered
versions are refused by name. Without a mapper, a conversion must lose nothing: fields may be added with a default, but not be
removed or change their type.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from meshfold.core.errors import DecodeError, MeshfoldError, SchemaMismatch
from meshfold.core.schema.codec import Codec, said

__all__ = ("Upcaster", "automatic", "register", "rewrite_payloads")

#: Largest number of other schemas that one schema accepts, including indirect ones.
UPCASTERS_MAX: Final = 64
_UINT_BYTES_MAX: Final = 10


class Version(Protocol):
    """What this module needs of a `Schema`."""

    kind: str
    name: str
    version: int
    codec: Codec | None
    upcasters: dict[bytes, Upcaster]

    @property
    def id(self) -> bytes: ...
    def descriptor(self) -> dict[str, Any]: ...
    def encode(self, value: Any, /) -> bytes: ...
    def decode(self, data: bytes, /) -> Any: ...


@dataclass(frozen=True, slots=True)
class Upcaster:
    """An older schema, and the function that converts its values."""

    schema: Version
    mapper: Callable[[Any], Any]

    def upcast(self, to: Version, data: bytes) -> bytes:
        """Return the bytes of the converted value.

        :raises DecodeError: if the bytes are not valid for the older schema, or the mapper does not return a valid value
        """
        value = self.schema.decode(data)
        try:
            return to.encode(self.mapper(value))
        except Exception as error:
            # The mapper is application code and may raise anything. The event cannot be read then.
            what = error.what if isinstance(error, MeshfoldError) else said(error)
            raise DecodeError(
                f"cannot convert {self.schema.name} v{self.schema.version} to {to.name} v{to.version}: {what}",
                reason="schema",
                schema=to.name,
            ) from error


def register(
    to: Version, known: dict[bytes, Upcaster], older: Version, mapper: Callable[[Any], Any] | None
) -> dict[bytes, Upcaster]:
    """Return `known` with one more schema, and with the schemas that it accepts itself.

    :raises SchemaMismatch: if `older` is the schema itself or registered already, if there are too many, or if it is not
        compatible without a mapper
    """
    if older.id == to.id:
        raise _refused(to, older, "it is the schema itself", "register older versions")
    if older.id in known:
        raise _refused(to, older, "it is registered already", "keep one of the two")
    step = mapper or automatic(to, older)
    updated = dict(known)
    updated[older.id] = Upcaster(older, step)
    for identity, way in older.upcasters.items():
        if identity != to.id and identity not in updated:
            updated[identity] = Upcaster(way.schema, _chain(way.mapper, step))
    if len(updated) > UPCASTERS_MAX:
        raise _refused(
            to, older, f"more than {UPCASTERS_MAX} versions", "drop versions nobody sends any more"
        )
    return updated


def _chain(first: Callable[[Any], Any], then: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda value: then(first(value))


def _refused(to: Version, older: Version, why: str, fix: str) -> SchemaMismatch:
    return SchemaMismatch(
        f"{to.name} v{to.version} cannot accept {older.name} v{older.version}: {why}",
        fix=fix,
        reason="compat",
        expected=to.name,
        found=older.name,
    )


def automatic(to: Version, older: Version) -> Callable[[Any], Any]:
    """Return the function that converts values of a version that only lacks fields with defaults.

    :raises SchemaMismatch: with reason `compat`, naming the incompatible fields
    """
    if to.kind != "json" or older.kind != "json" or to.codec is None or older.codec is None:
        raise _refused(to, older, "only JSON schemas can be converted without a mapper", "pass a mapper")
    ours, theirs = (_resolved(codec.shape) for codec in (to.codec, older.codec))
    problems = sorted(_lost(ours, theirs, ""))
    if problems:
        raise _refused(to, older, "; ".join(problems[:8]), "pass a mapper that converts them")
    return lambda value: to.decode(older.encode(value))


def _resolved(shape: dict[str, Any]) -> dict[str, Any]:
    """Return a JSON Schema with its references replaced by their definitions, except recursive ones."""
    definitions = shape.get("$defs", {})

    def follow(node: Any, open_: tuple[str, ...]) -> Any:
        if isinstance(node, dict):
            name = str(node.get("$ref", "")).rpartition("/")[2]
            if name in definitions and name not in open_:
                return follow(definitions[name], (*open_, name))
            return {key: follow(item, open_) for key, item in node.items() if key != "$defs"}
        if isinstance(node, list):
            return [follow(item, open_) for item in node]
        return node

    resolved: dict[str, Any] = follow(shape, ())
    return resolved


def _lost(ours: dict[str, Any], theirs: dict[str, Any], path: str) -> set[str]:
    """Return what would be lost in a conversion, as one phrase for each field."""
    if "properties" not in ours or "properties" not in theirs:
        same = json.dumps(ours, sort_keys=True) == json.dumps(theirs, sort_keys=True)
        return set() if same else {f"{path or 'the value'} changes its type"}
    problems: set[str] = set()
    mine = ours["properties"]
    old = theirs["properties"]
    for name in old.keys() - mine.keys():
        kind = "required field" if name in theirs.get("required", ()) else "field"
        problems.add(f"{kind} {path}{name} is removed")
    for name in mine.keys() - old.keys():
        if name in ours.get("required", ()):
            problems.add(f"field {path}{name} is new and has no default")
    for name in mine.keys() & old.keys():
        if name in ours.get("required", ()) and name not in theirs.get("required", ()):
            problems.add(f"field {path}{name} loses its default")
        now, was = (
            {key: item for key, item in shape.items() if key != "default"}
            for shape in (mine[name], old[name])
        )
        problems |= _lost(now, was, f"{path}{name}." if "properties" in now else f"{path}{name}")
    return problems


def rewrite_payloads(section: bytes, upcast: Callable[[bytes], bytes | None]) -> bytes:
    """Return the payload section of a batch with every payload converted. docs/batch-format.md describes the section.

    :param upcast: converts a payload. None removes it
    :raises DecodeError: with reason `batch` if the section is not valid, or as `upcast` raises
    """
    at = 1
    count, at = _uint(section, at)
    out = bytearray(section[:at])
    for _ in range(count):
        size, at = _uint(section, at)
        if size == 0:
            out.append(0)
            continue
        if at + size - 1 > len(section):
            raise _no_batch()
        data = upcast(section[at : at + size - 1])
        at += size - 1
        if data is None:
            out.append(0)
            continue
        length = len(data) + 1
        while length > 0x7F:
            out.append(length & 0x7F | 0x80)
            length >>= 7
        out.append(length)
        out += data
    if at != len(section):
        raise _no_batch()
    return bytes(out)


def _uint(section: bytes, at: int) -> tuple[int, int]:
    value = 0
    for place in range(_UINT_BYTES_MAX):
        if at >= len(section):
            break
        byte = section[at]
        at += 1
        value |= (byte & 0x7F) << 7 * place
        if byte < 0x80:
            return value, at
    raise _no_batch()


def _no_batch() -> DecodeError:
    return DecodeError("not a payload section", reason="batch", schema="")
