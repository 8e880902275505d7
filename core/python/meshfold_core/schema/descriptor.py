"""Reconstruction of schemas from the descriptors of other processes, as found in manifests and catalogs."""

import json
from importlib import import_module
from typing import Annotated, Any, Final

import msgspec

from meshfold_core.errors import EncodeError, SchemaMismatch
from meshfold_core.schema.codec import CODEC_ERRORS, SCALARS, Codec, Rows, finite, one_line
from meshfold_core.schema.expanded_size import check_expanded_size
from meshfold_native import check_json

__all__ = ("NAME_CHARACTERS_MAX", "parse_description", "read_descriptor")

_FAMILIES: Final = ("json", "protobuf", "numpy", "tensor", "arrow")
NAME_CHARACTERS_MAX: Final = 256


class _Descriptor(msgspec.Struct, forbid_unknown_fields=True):
    kind: str
    name: Annotated[str, msgspec.Meta(max_length=NAME_CHARACTERS_MAX)]
    version: int
    unit: str | None = None
    shape: dict[str, Any] = {}


def parse_description(description: bytes) -> dict[str, Any]:
    """Return the descriptor in a `Schema.description`. Its shape is not checked, so this needs no library.

    :raises SchemaMismatch: if the bytes are not a descriptor
    """
    try:
        check_json(description)
        descriptor: dict[str, Any] = json.loads(description)
        msgspec.convert(descriptor, _Descriptor)
    except msgspec.ValidationError, ValueError:
        raise _refused(description) from None
    return descriptor


def read_descriptor(descriptor: Any) -> dict[str, Any]:
    """Return the arguments of `Schema` that a descriptor describes.

    :raises SchemaMismatch: if `descriptor` is not valid, or its expanded size is too large
    """
    try:
        fields = msgspec.structs.asdict(msgspec.convert(descriptor, _Descriptor))
    except msgspec.ValidationError, UnicodeError:
        raise _refused(descriptor) from None
    check_expanded_size(descriptor)
    kind = fields["kind"]
    shape = fields.pop("shape")
    if kind in _FAMILIES:
        return fields | {"codec": _codec(kind, fields["name"], shape)}
    if kind not in SCALARS.values() or shape:
        raise _refused(descriptor)
    return fields


def _refused(descriptor: Any) -> SchemaMismatch:
    return SchemaMismatch(
        "not a schema descriptor", expected="kind, name, version", found=str(descriptor)[:80]
    )


def _codec(kind: str, name: str, shape: dict[str, Any]) -> Codec:
    if kind == "json":
        from meshfold_core.schema.json_codec import untyped_json

        return untyped_json(shape)
    try:
        codec: Codec = import_module(f"meshfold_core.schema.{kind}_codec").from_shape(shape)
    except SchemaMismatch as error:
        if error.fields.get("found") != "nothing":
            raise
        return _Absent(name, shape, error)
    except CODEC_ERRORS as error:
        raise SchemaMismatch(
            f"not the shape of a schema of {kind}: {one_line(error)}", expected=kind, found=str(shape)[:80]
        ) from None
    if codec.shape != shape:
        raise SchemaMismatch(
            f"the shape of {name} cannot be rebuilt here",
            fix="declare the schema with its own type",
            expected=str(shape)[:80],
            found=str(codec.shape)[:80],
        )
    return codec


class _Absent:
    """The codec of a schema whose library is not installed.

    It has a name and identity, and rejects all values.
    """

    def __init__(self, name: str, shape: dict[str, Any], why: SchemaMismatch) -> None:
        self.shape = shape
        self._name = name
        self._why = why

    def _refuse(self) -> EncodeError:
        return EncodeError(
            f"values of {self._name}: {self._why.what}", fix=self._why.fix, route="", schema=self._name
        )

    def encode(self, value: Any) -> bytes:
        """Raise EncodeError."""
        raise self._refuse()

    encode_parts = encode

    def decode(self, data: bytes) -> Any:
        """Raise SchemaMismatch."""
        raise SchemaMismatch(self._why.what, fix=self._why.fix, **self._why.fields)

    def adapt(self, data: bytes, writer: Codec) -> bytes:
        """Raise EncodeError."""
        raise self._refuse()

    def rows(self, values: Any) -> Rows | None:
        """Raise EncodeError."""
        raise self._refuse()

    def plain(self, value: Any) -> Any:
        """Return the value with NaN and infinities replaced."""
        return finite(value)
