"""The `Schema` class, which encodes the values of a route and has an identity that readers compare.

The identity is the hash of the schema's descriptor, so two processes that declare the same type agree without
a schema registry. Decoding never runs code from the data: there is no pickle, YAML or marshal codec.
"""

import copy
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.errors import DecodeError, EncodeError, MeshfoldError, SchemaMismatch
from meshfold_core.schema.codec import (
    SCALARS,
    VALUE_BYTES_MAX,
    Codec,
    Rows,
    canonical,
    finite,
    identity_of,
    one_line,
)
from meshfold_native import decode_scalar, encode_scalar

if TYPE_CHECKING:
    import numpy
    from google.protobuf.message import Message
    from numpy.typing import NDArray

    from meshfold_core.schema.compatibility import Convert, Upcaster


__all__ = ("Schema",)

# The class has methods named like these types, which shadow them in its body.
Text: TypeAlias = str
Bytes: TypeAlias = bytes
Integer: TypeAlias = int
Boolean: TypeAlias = bool
#: The maximum number of converters that a schema caches.
CONVERTERS_MAX: Final = 64


class Schema[T]:
    """The type of a route's values and their encoding. Immutable.

    Create one with `Schema.of(type)`, or with `Schema.float()` and the other class methods.

    >>> from dataclasses import dataclass
    >>> @dataclass
    ... class Reading:
    ...     celsius: float
    >>> Schema.of(Reading).encode(Reading(21.5))
    b'{"celsius":21.5}'
    >>> Schema.float("°C") == Schema.float("°F"), Schema.float("°C").id == Schema.float("°C").id
    (False, True)

    :param kind: bytes, float, int, bool, str, json, protobuf, numpy, tensor or arrow
    :param name: the name shown in listings and messages. For a scalar it also conveys the meaning of the
        values, so readers compare it
    :param unit: the unit of the values, such as `°C`. Part of the identity
    :param version: the version of the type, starting at 1. Increment it for an incompatible change. Readers
        reject events of other versions unless they are registered with `accepts`
    :param codec: encodes and decodes values. None for scalars, which the engine encodes itself
    :raises SchemaMismatch: if the version is not an int from 1 to 2^31 - 1
    """

    def __init__(
        self,
        kind: str,
        *,
        name: str,
        unit: str | None = None,
        version: int = 1,
        codec: Codec | None = None,
    ) -> None:
        if type(version) is not int or not 1 <= version < 2**31:
            raise SchemaMismatch(
                f"schema {name} cannot have the version {version!r}",
                fix="use an int from 1",
                expected="1 to 2^31 - 1",
                found=repr(version),
            )
        self.kind = kind
        self.name = name
        self.unit = unit
        self.version = version
        self.codec = codec
        #: the schemas whose events are converted to this one, by identity; see `accepts`
        self.upcasters: dict[Bytes, Upcaster] = {}
        descriptor = self.descriptor()
        #: the descriptor as JSON. Store it with the values, so that a later program can get a `converter` for
        #: them
        self.description: Bytes = canonical(descriptor)
        #: first 8 bytes of SHA-256 of the canonical descriptor
        self.id: Bytes = identity_of(descriptor)
        self._converters: dict[Bytes, Convert] = {}

    def __getstate__(self) -> dict[Text, Any]:
        """Omit the converter cache from copies."""
        return self.__dict__ | {"_converters": {}}

    @classmethod
    def bytes(cls, name: Text = "bytes", *, version: Integer = 1) -> Schema[bytes]:
        """Bytes, stored unchanged."""
        return cast("Schema[bytes]", cls("bytes", name=name, version=version))

    @classmethod
    def float(
        cls,
        unit: Text | None = None,
        name: Text = "float",
        *,
        version: Integer = 1,
    ) -> Schema[float]:
        """64-bit floats (IEEE 754 binary64, 8 bytes little-endian), including NaN and infinities.

        Ints up to 2^53 are accepted as floats. Bools are not accepted.

        >>> celsius = route("kiln-7", "thermal", "celsius", schema=Schema.float("°C"))


        :param unit: the unit of the values. Part of the identity
        """
        return cast("Schema[float]", cls("float", name=name, unit=unit, version=version))

    @classmethod
    def int(cls, name: Text = "int", *, version: Integer = 1) -> Schema[int]:
        """64-bit signed ints, 8 bytes little-endian. Bools are not accepted."""
        return cast("Schema[int]", cls("int", name=name, version=version))

    @classmethod
    def bool(cls, name: Text = "bool", *, version: Integer = 1) -> Schema[bool]:
        """Bools, one byte: 0 or 1."""
        return cast("Schema[bool]", cls("bool", name=name, version=version))

    @classmethod
    def str(cls, name: Text = "str", *, version: Integer = 1) -> Schema[str]:
        """Strings, encoded as UTF-8. Strings with lone surrogates are rejected."""
        return cast("Schema[str]", cls("str", name=name, version=version))

    @classmethod
    def json[Value](cls, of: type[Value], *, name: Text | None = None, version: Integer = 1) -> Schema[Value]:
        """JSON of a dataclass, `msgspec.Struct`, `TypedDict` or pydantic model.

        Both writers and readers validate values.

        Only the fields of the declared type are written, not those that a subclass adds.

        >>> from typing import TypedDict
        >>> Reading = TypedDict("Reading", {"celsius": float})
        >>> readings = Schema.json(Reading, name="reading")
        >>> readings.decode(b'{"celsius": "hot"}')
        Traceback (most recent call last):
        ...
        meshfold_core.errors.DecodeError: not a reading: Expected `float`, got `str` - at `$.celsius`

        :param of: the type. `typing.Any` accepts any JSON
        :param name: the name of the schema. The default is the name of the type
        :param version: the version of the type, starting at 1
        :raises SchemaMismatch: if the type has no JSON form, or pydantic does not write all its fields,
            such as secrets
        """
        from meshfold_core.schema.json_codec import json_codec

        codec = json_codec(of)
        called = name or getattr(of, "__name__", None) or repr(of)
        return Schema("json", name=called, version=version, codec=codec)

    @classmethod
    def protobuf[Proto: Message](
        cls, of: type[Proto], *, name: Text | None = None, version: Integer = 1
    ) -> Schema[Proto]:
        """Messages of a generated protobuf class, encoded deterministically.

        :raises SchemaMismatch: if `of` is not a message class, or protobuf is not installed
        """
        from meshfold_core.schema.protobuf_codec import ProtobufCodec

        codec = ProtobufCodec(of)
        return Schema("protobuf", name=name or codec.name, version=version, codec=codec)

    @classmethod
    def numpy(
        cls,
        dtype: Any,
        shape: tuple[Integer | None, ...] = (),
        *,
        name: Text | None = None,
        version: Integer = 1,
    ) -> Schema[numpy.ndarray[Any, Any]]:
        """NumPy arrays of one dtype and shape: C order, little-endian, no padding.

        Decoded arrays are read-only views.

        :param dtype: anything `numpy.dtype` accepts, including structured dtypes;
            not Python objects or big-endian dtypes
        :param shape: the length of each axis. None for the first axis: any length
        :raises SchemaMismatch: if the dtype or shape has no fixed layout, or NumPy is not installed
        """
        from meshfold_core.schema.numpy_codec import NumpyCodec

        codec = NumpyCodec(dtype, shape)
        return Schema("numpy", name=name or codec.name, version=version, codec=codec)

    @classmethod
    def tensor(
        cls,
        dtype: Any,
        rank: Integer | tuple[Integer | None, ...],
        *,
        unit: Text | None = None,
        name: Text | None = None,
        version: Integer = 1,
    ) -> Schema[NDArray[Any]]:
        """Numeric arrays whose shape may differ from event to event.

        Publishing copies the array once, and readers get read-only views. To send tensors together with plain
        fields, use this schema as an annotation in a dataclass or `msgspec.Struct`:

        >>> from dataclasses import dataclass
        >>> from typing import Annotated
        >>> import numpy
        >>> @dataclass
        ... class Sound:
        ...     samples: Annotated[numpy.ndarray, Schema.tensor("int16", 1)]
        ...     rate: float
        >>> sounds = Schema.of(Sound)
        >>> sounds.decode(sounds.encode(Sound(numpy.arange(3, dtype="int16"), 8000.0)))
        Sound(samples=array([0, 1, 2], dtype=int16), rate=8000.0)

        :param dtype: a NumPy dtype of bools, ints, floats or complex numbers
        :param rank: the number of axes, up to 16, or a tuple with the length of each axis, where None allows
            any length, such as `(None, 3)`
        :param unit: the unit of the numbers. Part of the identity, except in a record
        :raises SchemaMismatch: if the dtype or the rank is not valid, or NumPy is not installed
        """
        from meshfold_core.schema.tensor_codec import TensorCodec, layout_of

        codec = TensorCodec({"": layout_of(dtype, rank)})
        return Schema("tensor", name=name or codec.name, unit=unit, version=version, codec=codec)

    @staticmethod
    def empty_tensor(shape: Sequence[Integer], dtype: Any) -> NDArray[Any]:
        """Allocate an array, like `numpy.empty`, that can be published without a copy.

        The event takes ownership of the memory if the array is the only tensor in the value and is at least
        64 KiB. Once published, the array is read-only. Do not write to it through a view that you created
        earlier, because that would modify the event.

        >>> frames = route("gate", "camera", "frames", schema=Schema.tensor("uint8", 3))
        >>> pixels = Schema.empty_tensor((480, 640, 3), "uint8")
        >>> pixels[:] = 255
        >>> event = graph.publish(frames, pixels)
        >>> pixels.flags.writeable
        False

        :param shape: the length of each axis
        :param dtype: anything that `numpy.dtype` accepts
        :raises ValueError: if a length is negative
        """
        from meshfold_core.schema.tensor_codec import empty_tensor

        return empty_tensor(shape, dtype)

    @classmethod
    def arrow(cls, schema: Any, *, name: Text = "arrow", version: Integer = 1) -> Schema[Any]:
        """Record batches of one Arrow schema. Each event is one batch, decoded as a `pyarrow.RecordBatch`.

        :param schema: a schema of any library that supports the Arrow PyCapsule interface.
            Values may come from any such library, too
        :raises SchemaMismatch: if the schema contains a type without a fixed layout,
            or pyarrow is not installed
        """
        from meshfold_core.schema.arrow_codec import ArrowCodec

        return Schema("arrow", name=name, version=version, codec=ArrowCodec(schema))

    @classmethod
    def of[Value](cls, of: type[Value], *, name: Text | None = None, version: Integer = 1) -> Schema[Value]:
        """Return the schema for a Python type.

        >>> Schema.of(float).kind, Schema.of(dict[str, float]).kind
        ('float', 'json')


        :param of: bytes, float, int, bool, str, a dataclass, `msgspec.Struct`, `TypedDict`, pydantic model or
            protobuf message, or a list, dict or union of records. A dataclass or struct may have fields of
            `Schema.tensor`
        :raises SchemaMismatch: if the type is not supported
        """
        kind = SCALARS.get(of)
        if kind is not None:
            return Schema(kind, name=name or kind, version=version)
        if hasattr(of, "DESCRIPTOR") and hasattr(of, "SerializeToString"):
            return cast("Schema[Value]", cls.protobuf(cast("Any", of), name=name, version=version))
        if "numpy" in sys.modules and (
            hasattr(of, "__dataclass_fields__") or hasattr(of, "__struct_fields__")
        ):
            from meshfold_core.schema.tensor_codec import record_codec

            if (codec := record_codec(of)) is not None:
                return Schema("tensor", name=name or codec.name, version=version, codec=codec)
        return cls.json(of, name=name, version=version)

    @classmethod
    def from_descriptor(cls, descriptor: dict[Text, Any]) -> Schema[Any]:
        """Return the schema that another process described with `descriptor()`. The identity is preserved.

        JSON values are decoded as dicts, because the Python type is not known. If the library of the schema's
        kind is not installed, the schema has its name and identity but rejects all values.

        :raises SchemaMismatch: if `descriptor` is not a valid descriptor, or if it is too large once its
            references are expanded
        """
        from meshfold_core.schema.descriptor import read_descriptor

        return Schema(**read_descriptor(descriptor))

    @classmethod
    def from_description(cls, description: Bytes) -> Schema[Any]:
        """Return the schema with this `description`, as `from_descriptor` does.

        >>> Schema.from_description(Schema.float("°C").description).unit
        '°C'


        :raises SchemaMismatch: if the bytes are not a description
        """
        from meshfold_core.schema.descriptor import parse_description

        return cls.from_descriptor(parse_description(description))

    def converter(self, description: Bytes) -> Convert:
        """Return the function that converts encoded values of another schema to this one.

        The other schema must be compatible with this one, or with one that it `accepts`.
        The function raises `DecodeError` for a value that it cannot convert.

        >>> convert = Schema.float().converter(Schema.int().description)
        >>> Schema.float().decode(convert(Schema.int().encode(3)))
        3.0

        :param description: the `description` of the writer's schema
        :raises SchemaMismatch: if its values cannot be converted.
            The field `newer` says whether it has a higher version
        """
        if description == self.description:
            return bytes
        convert = self._converters.get(description)
        if convert is None:
            from meshfold_core.schema.compatibility import find_converter
            from meshfold_core.schema.descriptor import parse_description

            convert = find_converter(self, parse_description(description), Schema.from_descriptor)
            if len(self._converters) >= CONVERTERS_MAX:
                self._converters.clear()
            self._converters[description] = convert
        return convert

    def adapt(self, writer: Schema[Any], data: Bytes) -> Bytes:
        """Convert an encoded value from a schema with a compatible shape to this schema.

        Prefer `converter`, which checks compatibility first.

        :raises DecodeError: if the bytes are invalid, or this schema cannot represent the value
        """
        try:
            if self.codec is None or writer.codec is None:
                return self.encode(writer.decode(data))
            return self.codec.adapt(data, writer.codec)
        except Exception as error:  # noqa: BLE001 - the validators of a type may raise anything
            raise DecodeError(
                f"cannot convert {writer.name} to {self.name}: {one_line(error)}",
                reason="schema",
                schema=self.name,
            ) from None

    def accepts[Old](
        self,
        older: Schema[Old] | type[Old],
        mapper: Callable[[Old], T] | None = None,
        *,
        keep_state: Boolean = False,
    ) -> Schema[T]:
        """Return a copy of this schema that also accepts events of another version.

        Such events are converted when they enter a graph. The identity of the schema does not change, and the
        versions that `older` accepts are accepted too. Without a mapper, fields are matched by name: added or
        removed fields need defaults, and types may only widen. Between nodes, a compatible schema of the same
        version does not need `accepts`.

        >>> from dataclasses import dataclass
        >>> @dataclass
        ... class Reading:
        ...     celsius: float
        >>> @dataclass
        ... class OldReading:
        ...     fahrenheit: float
        >>> readings = Schema.of(Reading).accepts(
        ...     OldReading, lambda old: Reading((old.fahrenheit - 32) / 1.8)
        ... )
        >>> readings.upcast(Schema.of(OldReading).id, b'{"fahrenheit":212.0}')
        b'{"celsius":100.0}'

        :param older: the schema of the events, or its type
        :param mapper: converts a value of `older` to a value of this schema.
            If it raises, the event is rejected
        :param keep_state: let operators resume from state that was saved with `older`. The mapper converts
            the values that are buffered in windows and joins. Sums, keys and the state of functions are not
            converted, so they must still be valid. By default such state is rejected. Not supported for
            scalars
        :raises SchemaMismatch: with reason `compat` if the versions are not compatible without a mapper, or
            `older` is already registered
        """
        require_plain("a schema", mapper)
        from meshfold_core.schema.compatibility import register

        schema: Schema[Any] = older if isinstance(older, Schema) else Schema.of(older)
        accepting = copy.copy(self)
        accepting.upcasters = register(self, self.upcasters, schema, mapper, keep_state=keep_state)
        return accepting

    def upcast(self, identity: Bytes, data: Bytes) -> Bytes:
        """Convert the bytes of an event from the schema with this identity to this schema.

        :raises SchemaMismatch: if this schema does not accept the other one
        :raises DecodeError: if the bytes are not valid for the other schema, or its mapper raises
        """
        if identity == self.id:
            return data
        way = self.upcasters.get(identity)
        if way is None:
            raise SchemaMismatch(
                f"{self.name} v{self.version} does not accept events of schema {identity.hex()}",
                fix="register the version: schema.accepts(Older, mapper)",
                expected=self.name,
                found=identity.hex(),
            )
        return way.upcast(self, data)

    def descriptor(self) -> dict[Text, Any]:
        """Return the kind, name, version, unit and shape as plain JSON data.

        The identity is derived from it.
        """
        described: dict[Text, Any] = {"kind": self.kind, "name": self.name, "version": self.version}
        if self.unit is not None:
            described["unit"] = self.unit
        if self.codec is not None and self.codec.shape:
            described["shape"] = self.codec.shape
        return described

    def encode(self, value: T, where: Text = "") -> Bytes:
        """Encode a value.

        :param where: the route, for error messages
        :raises EncodeError: if the value does not match the schema, or is larger than 64 MiB
        """
        if self.codec is None:
            return encode_scalar(self.kind, where or self.name, value)
        data: Bytes = self._guard(self.codec.encode, value, where)
        if len(data) > VALUE_BYTES_MAX:
            raise EncodeError(
                f"the value for {where or self.name} has {len(data)} bytes",
                fix=f"split it into values of at most {VALUE_BYTES_MAX} bytes",
                route=where,
                schema=self.name,
            )
        return data

    def encode_parts(self, value: T, where: Text) -> object:
        """Encode a value with tensors as buffers that the engine concatenates or takes ownership of.

        Raises the same errors as `encode`.
        """
        codec: Any = self.codec
        return self._guard(codec.encode_parts, value, where)

    def rows(self, values: Any, where: Text = "") -> Rows | None:
        """Encode many values as one buffer, with a row width or offsets.

        Returns None if they have to be encoded one by one.

        NumPy arrays and objects with the Arrow PyCapsule interface are encoded without a Python object
        for each value.

        :param where: the route, for error messages
        :raises EncodeError: if one of the values does not match the schema
        """
        if self.codec is not None:
            return self._guard(self.codec.rows, values, where)
        if hasattr(values, "__arrow_c_array__") or hasattr(values, "__arrow_c_stream__"):
            from meshfold_core.schema.arrow_codec import scalar_rows as arrow_rows

            return self._guard(lambda given: arrow_rows(self.kind, given), values, where)
        if type(values).__module__.partition(".")[0] == "numpy":
            from meshfold_core.schema.numpy_codec import scalar_rows

            return self._guard(lambda given: scalar_rows(self.kind, given), values, where)
        return None

    def _guard[Result](self, call: Callable[[Any], Result], value: Any, where: Text) -> Result:
        try:
            return call(value)
        except MeshfoldError:
            raise
        except Exception as error:  # noqa: BLE001 - the validators of a type may raise anything
            fix = f"publish a valid {self.name}"
            if hasattr(type(value), "columns") and self.kind != "arrow":
                fix += ", or make one of each row and pass them to `publish_many`"
            raise EncodeError(
                f"{where or 'the route'} does not accept this value: {one_line(error)}",
                fix=fix,
                route=where,
                schema=self.name,
            ) from None

    def decode(self, data: Bytes) -> T:
        """Decode a value.

        :raises DecodeError: if the bytes are not a valid value of this schema, or a validator of its type
            raises any exception
        """
        if self.codec is None:
            return cast("T", decode_scalar(self.kind, self.name, data))
        if len(data) > VALUE_BYTES_MAX:
            raise DecodeError(
                f"a {self.name} of {len(data)} bytes, above {VALUE_BYTES_MAX}",
                reason="size",
                schema=self.name,
            )
        try:
            return cast("T", self.codec.decode(data))
        except DecodeError, SchemaMismatch:
            raise
        except Exception as error:  # noqa: BLE001 - the validators of a type may raise anything
            raise DecodeError(
                f"not a {self.name}: {one_line(error)}", reason="decode", schema=self.name
            ) from None

    def plain(self, value: T) -> Any:
        """Return a value as plain JSON data for display and logs.

        Bytes become hex strings, and NaN and infinities become their names.
        """
        return finite(value) if self.codec is None else self.codec.plain(value)

    def __repr__(self) -> Text:
        return f"<Schema {self.kind} {self.name} v{self.version} {self.id.hex()}>"
