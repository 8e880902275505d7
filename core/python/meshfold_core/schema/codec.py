"""The interface between `Schema` and its codecs.

A codec encodes and decodes values, and provides the shape that is part of the schema's identity.
"""

import hashlib
import json
import math
from typing import Any, Final, Protocol, TypeAlias

from meshfold_core.errors import SchemaMismatch
from meshfold_core.extras import install_hint

__all__ = (
    "CODEC_ERRORS",
    "SCALARS",
    "VALUE_BYTES_MAX",
    "Codec",
    "Rows",
    "canonical",
    "finite",
    "identity_of",
    "missing",
    "one_line",
)

#: One buffer of bytes, and the bytes of one row or the n + 1 offsets (64-bit) of n rows.
Rows: TypeAlias = tuple[Any, Any]

#: The exceptions that a codec may raise for an invalid value, bytes or shape.
#: Arrow's own errors are subclasses of these.
CODEC_ERRORS: Final[tuple[type[BaseException], ...]] = (
    TypeError,
    ValueError,
    ArithmeticError,
    LookupError,
    AttributeError,
    RecursionError,
    MemoryError,
    OSError,
    NotImplementedError,
)
#: Library -> the extra of the package that installs it.
_EXTRAS: Final = {"numpy": "numpy", "pyarrow": "arrow", "google.protobuf": "protobuf"}


SCALARS: Final[dict[type, str]] = {bytes: "bytes", float: "float", int: "int", bool: "bool", str: "str"}
#: Largest encoded value, in bytes. It bounds the memory of queues.
VALUE_BYTES_MAX: Final = 64 * 1024 * 1024


class Codec(Protocol):
    """Encodes and decodes the values of one schema.

    `encode` and `decode` may raise any exception for invalid input. `Schema` converts it to a typed error.
    """

    #: plain JSON data that is equal for equal codecs; part of the schema's identity
    shape: dict[str, Any]

    def encode(self, value: Any) -> bytes:
        """Encode a value."""
        ...

    def decode(self, data: bytes) -> Any:
        """Decode a value."""
        ...

    def adapt(self, data: bytes, writer: Codec) -> bytes:
        """Return the bytes of a value of a compatible codec as this one writes them."""
        ...

    def rows(self, values: Any) -> Rows | None:
        """Return many values as one buffer, or None if they have to be encoded one by one."""
        ...

    def plain(self, value: Any) -> Any:
        """Return the value as plain JSON data, for display and logs."""
        ...


def canonical(descriptor: dict[str, Any]) -> bytes:
    """Return a descriptor as JSON with sorted keys and no spaces."""
    return json.dumps(descriptor, sort_keys=True, separators=(",", ":")).encode()


def identity_of(descriptor: dict[str, Any]) -> bytes:
    """Return the identity of a schema.

    The name of a record is usually that of a class, and is not part of the identity.
    """
    if descriptor["kind"] in ("json", "tensor"):
        descriptor = {key: part for key, part in descriptor.items() if key != "name"}
    return hashlib.sha256(canonical(descriptor)).digest()[:8]


def missing(module: str, item: str) -> SchemaMismatch:
    """Return the error for a schema whose library is not installed."""
    extra = _EXTRAS[module]
    return SchemaMismatch(
        f"{item} needs {module}, which is not installed",
        fix=install_hint(extra),
        expected=module,
        found="nothing",
    )


def finite(value: Any) -> Any:
    """Replace NaN and infinities by their names, because JSON cannot represent them."""
    if isinstance(value, float):
        if math.isfinite(value):
            return value
        return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
    if isinstance(value, list | tuple):
        return [finite(item) for item in value]
    if isinstance(value, dict):
        return {key: finite(item) for key, item in value.items()}
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, complex):
        return [finite(value.real), finite(value.imag)]
    return value


def one_line(error: object) -> str:
    """Return an error as one line of at most 200 characters, because it may contain text of a peer."""
    text = str(error) or type(error).__name__
    return " ".join(text.split())[:200]
