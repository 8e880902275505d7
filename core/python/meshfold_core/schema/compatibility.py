"""Conversion between versions of a schema.

Events are converted when they enter the reader's graph, so everything downstream sees a single schema. A
compatible schema is converted automatically (`meshfold_core.schema.changes`). Any other schema must be
registered with `Schema.accepts`, or be compatible with one that is. Descriptors are compared, because JSON
with a renamed field or another unit decodes without an error.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol

from meshfold_core.errors import DecodeError, MeshfoldError, SchemaMismatch
from meshfold_core.schema.changes import Changes, StepBudget, compare
from meshfold_core.schema.codec import Codec, identity_of, one_line

__all__ = (
    "Convert",
    "Upcaster",
    "check_successor",
    "find_converter",
    "keeps_state_of",
    "register",
    "rewrite_payloads",
)

#: Maximum number of other schemas that one schema accepts, including indirect ones.
UPCASTERS_MAX: Final = 64
_UINT_BYTES_MAX: Final = 10

#: Converts the bytes of one value. Raises DecodeError if that is not possible.
Convert = Callable[[bytes], bytes]


#: The names of JSON types in a gateway file.
_TYPE_WORDS: Final = {"number": "float", "integer": "int", "boolean": "bool", "string": "str"}


class Version(Protocol):
    """What this module needs of a `Schema`."""

    kind: str
    name: str
    version: int
    description: bytes
    codec: Codec | None
    upcasters: dict[bytes, Upcaster]

    @property
    def id(self) -> bytes: ...
    def descriptor(self) -> dict[str, Any]: ...
    def encode(self, value: Any, /) -> bytes: ...
    def decode(self, data: bytes, /) -> Any: ...
    def adapt(self, writer: Any, data: bytes, /) -> bytes: ...


@dataclass(frozen=True, slots=True)
class Upcaster:
    """An older schema, and the function that converts its values."""

    schema: Version
    mapper: Callable[[Any], Any]
    #: whether operator state that was computed from its values remains valid
    keeps_state: bool

    def upcast(self, to: Version, data: bytes) -> bytes:
        """Return the bytes of the converted value.

        :raises DecodeError: if the bytes are not valid for the older schema,
            or the mapper does not return a valid value
        """
        value = self.schema.decode(data)
        try:
            return to.encode(self.mapper(value))
        except Exception as error:
            # The mapper is application code and may raise anything. The event cannot be read then.
            what = error.what if isinstance(error, MeshfoldError) else one_line(error)
            raise DecodeError(
                f"cannot convert {self.schema.name} v{self.schema.version} to {to.name} v{to.version}:"
                f" {what}",
                reason="schema",
                schema=to.name,
            ) from error


def register(
    to: Version,
    known: dict[bytes, Upcaster],
    older: Version,
    mapper: Callable[[Any], Any] | None,
    *,
    keep_state: bool,
) -> dict[bytes, Upcaster]:
    """Return `known` with one more schema, and with the schemas that it accepts itself.

    :raises SchemaMismatch: if `older` is the schema itself or registered already, if there are too many, or
        if it is not compatible without a mapper
    """
    if older.id == to.id:
        raise _refused(to, older, "it is the schema itself", "give the newer one a higher version")
    if older.id in known:
        raise _refused(to, older, "it is registered already", "keep one of the two")
    if keep_state and mapper is not None and older.codec is None:
        why = "operators save a scalar without its route, so they cannot convert it"
        raise _refused(to, older, why, "omit keep_state")
    keeps_state = keep_state or mapper is None
    step = mapper or _without_mapper(to, older)
    updated = dict(known)
    updated[older.id] = Upcaster(older, step, keeps_state)
    for identity, way in older.upcasters.items():
        if identity != to.id and identity not in updated:
            updated[identity] = Upcaster(
                way.schema, _chain(way.mapper, step), way.keeps_state and keeps_state
            )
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


def _without_mapper(to: Version, older: Version) -> Callable[[Any], Any]:
    """Return the function that converts values by the names of their fields.

    :raises SchemaMismatch: with reason `compat`, naming the fields that need a mapper
    """
    if problems := compare(to.descriptor(), older.descriptor()).breaking:
        raise _refused(to, older, "; ".join(problems), "pass a mapper that converts them")
    return lambda value: to.decode(to.adapt(older, older.encode(value)))


def find_converter(
    to: Version, written: dict[str, Any], build: Callable[[dict[str, Any]], Version]
) -> Convert:
    """Return the function that converts values of the schema with a descriptor. See `Schema.converter`.

    :param build: makes a schema of a descriptor
    """
    identity = identity_of(written)
    if identity == to.id:
        return bytes
    if identity in to.upcasters:
        return partial(to.upcasters[identity].upcast, to)
    obstacles = compare(to.descriptor(), written).obstacles
    if not obstacles:
        return partial(to.adapt, build(written))
    for way in to.upcasters.values():
        if not compare(way.schema.descriptor(), written).obstacles:
            return _chain(partial(way.schema.adapt, build(written)), partial(way.upcast, to))
    writer = one_line(f"{written['name']} v{written['version']}")
    is_newer = written["version"] > to.version
    raise SchemaMismatch(
        f"{to.name} v{to.version} does not read {writer}: {one_line('; '.join(obstacles))}",
        fix="upgrade this program" if is_newer else "convert its values: schema.accepts(Older, mapper)",
        reason="compat",
        expected=f"{to.name} v{to.version}",
        found=writer,
        newer=is_newer,
    )


def keeps_state_of(to: Version, written: dict[str, Any]) -> bool:
    """Return whether state that was computed under the described schema remains valid for `to`."""
    if (way := to.upcasters.get(identity_of(written))) is not None:
        return way.keeps_state
    if not compare(to.descriptor(), written).obstacles:
        return True
    ways = (way for way in to.upcasters.values() if not compare(way.schema.descriptor(), written).obstacles)
    return next((way.keeps_state for way in ways), False)


def _compatible_change(new: dict[str, Any], changes: Changes) -> str:
    """Return what would make a schema compatible."""
    if changes.renamed or new["kind"] != "json":
        return "undo the change"
    if not changes.breaking:
        return f"keep {one_line(changes.removed[0])} as an optional field"
    if len(changes.required) < len(changes.breaking):
        return "undo the change"
    fields = new["shape"].get("properties", {})
    lines = (
        f'{path} = "{word}?"'
        if (word := _TYPE_WORDS.get(str(fields.get(path, {}).get("type"))))
        else f'"{path.rpartition(".")[2]}?" as its name'
        for path in changes.required
    )
    return f"give each new field a default (in a gateway file, write {one_line(', '.join(lines))})"


def check_successor(
    route: str, new: dict[str, Any], earlier: Iterable[dict[str, Any]], budget: StepBudget | None = None
) -> None:
    """Check a producer's descriptor against the earlier schemas of its route.

    The descriptor may equal an earlier one, as after a rollback. Otherwise it must be able to read all
    earlier schemas that have the same version.

    :param budget: for all comparisons together. None gives each its own
    :raises SchemaMismatch: with reason `compat` if it does not
    """
    known = {identity_of(descriptor): descriptor for descriptor in earlier}
    if identity_of(new) in known:
        return
    for old in known.values():
        if old["version"] == new["version"] and (changes := compare(new, old, budget)).obstacles:
            version = max(descriptor["version"] for descriptor in known.values()) + 1
            raise SchemaMismatch(
                f"{route} was shared with a schema that {one_line(new['name'])} v{new['version']} is not"
                " compatible with:"
                f" {one_line('; '.join(changes.obstacles))}",
                fix=f"{_compatible_change(new, changes)}, or declare the schema with version={version} and"
                " let its readers accept the old one",
                reason="compat",
                route=route,
                expected=one_line(old["name"]),
                found=one_line(new["name"]),
            )


def rewrite_payloads(section: bytes, upcast: Callable[[bytes], bytes | None]) -> bytes:
    """Return the payload section of a batch with every payload converted.
    docs/reference/batch-format.md describes the section.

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
