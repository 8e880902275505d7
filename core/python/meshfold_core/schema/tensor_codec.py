"""The codec for tensors, and for records of tensors and plain fields. Shapes may vary by value.

A value is the length of its header (4 bytes, little-endian), the header, and the numbers of each tensor in C
order. The header is MessagePack: a list of the shapes, and a map of the plain fields. Tensors are ordered by
their names. Zeros before each tensor align it to 16 bytes. In a value with 64 KiB of numbers or more, the
first is aligned to 256, so that `empty_tensor` can leave room for the header before it is known.

Arrow's tensors would make pyarrow a dependency of every camera. Only an array from `empty_tensor` is taken
over without a copy, because the owner of any other could continue writing to it.
"""

import dataclasses
import math
import operator
import struct
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin, get_type_hints

import msgspec

from meshfold_core.errors import SchemaMismatch
from meshfold_core.schema.codec import VALUE_BYTES_MAX, Codec, Rows, finite, missing, one_line
from meshfold_core.schema.json_shape import normal_form
from meshfold_core.schema.value_classes import add_value_type
from meshfold_native import PayloadDraft, PayloadView, plain_scalar

try:
    import numpy
except ImportError:
    raise missing("numpy", "a tensor schema") from None

__all__ = ("Layout", "TensorCodec", "empty_tensor", "fields_of", "from_shape", "layout_of", "record_codec")

RANK_MAX: Final = 16
HEADER_BYTES_MAX: Final = 1 << 20
_DTYPES: Final = (
    *("bool", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"),
    *("float16", "float32", "float64", "complex64", "complex128"),
)
_BYTE: Final = numpy.dtype("uint8")
_LENGTH: Final = struct.Struct("<I")
_ALIGNMENT: Final = 16
#: From this size, numbers begin at a multiple of `_HEADER_ROOM`.
_LARGE_BYTES: Final = 64 * 1024
_HEADER_ROOM: Final = 256
_PAYLOADS: Final = (PayloadDraft, PayloadView)
#: The name of the only tensor of a value that is not a record.
_BARE: Final = ""
_Shapes: Final[Any] = tuple[tuple[Annotated[int, msgspec.Meta(ge=0, lt=2**31)], ...], ...]


class Layout(NamedTuple):
    """The dtype of a tensor, and the length of each axis. None: any length."""

    dtype: numpy.dtype[Any]
    axes: tuple[int | None, ...]

    def __str__(self) -> str:
        return f"{self.dtype.name}[{','.join('n' if axis is None else str(axis) for axis in self.axes)}]"


def layout_of(dtype: Any, axes: Any) -> Layout:
    """Check a dtype, and a rank or the lengths of the axes.

    :raises SchemaMismatch: if a tensor cannot have them
    """
    try:
        name = numpy.dtype(dtype).name
    except TypeError, ValueError, SyntaxError:
        name = ""
    if name not in _DTYPES or dtype is None:
        raise SchemaMismatch(
            f"a tensor cannot have the dtype {str(dtype)[:80]}",
            fix="use bools, ints, floats or complex numbers, or else Schema.numpy",
            expected=", ".join(_DTYPES),
            found=str(dtype)[:80],
        )
    lengths: Any = (None,) * int(axes) if axes in range(RANK_MAX + 1) else axes
    fits = type(lengths) in (tuple, list) and len(lengths) <= RANK_MAX
    if not fits or not all(axis is None or (type(axis) is int and 1 <= axis < 2**31) for axis in lengths):
        raise SchemaMismatch(
            f"a tensor cannot have the rank {str(axes)[:80]}",
            fix="give the number of axes, or the length of each, with None for any length",
            expected=f"up to {RANK_MAX} axes",
            found=str(axes)[:80],
        )
    return Layout(numpy.dtype(name).newbyteorder("<"), tuple(lengths))


def empty_tensor(shape: Sequence[int], dtype: Any) -> numpy.ndarray[Any, Any]:
    """See `Schema.empty_tensor`."""
    kind = numpy.dtype(dtype)
    size = math.prod(shape) * kind.itemsize
    if not _LARGE_BYTES <= size <= VALUE_BYTES_MAX or kind.hasobject:
        return numpy.empty(shape, kind)
    draft: Any = PayloadDraft(_HEADER_ROOM + size)
    return numpy.ndarray(shape, kind, draft, _HEADER_ROOM)


class TensorCodec:
    """Encodes one tensor, or records.

    :param tensors: by the name of the field. A value that is not a record has one, with an empty name
    :param declared: the class of the records. None: they are dicts
    :param fields: a struct of its plain fields. Without a class, the normal form of that struct
    """

    def __init__(self, tensors: Mapping[str, Layout], declared: Any = None, fields: Any = None) -> None:
        self.tensors = dict(sorted(tensors.items()))
        self.declared = declared
        add_value_type(declared)
        self._is_bare = _BARE in tensors
        self._is_typed = isinstance(fields, type)
        self._names: tuple[str, ...] = fields.__struct_fields__ if self._is_typed else ()
        self._all_names = (*self._names, *self.tensors)
        # With one more name, the result is a tuple even for a single field.
        self._read_all = operator.attrgetter(*self._all_names, "__class__")
        self._header: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(
            tuple[_Shapes, fields if self._is_typed else dict[str, Any]]  # type: ignore[misc] # made at run time
        )
        #: for each tensor its name, dtype and rank, and the axes that have a fixed length
        self._rules = [
            (name, dtype, len(axes), [(at, axis) for at, axis in enumerate(axes) if axis is not None])
            for name, (dtype, axes) in self.tensors.items()
        ]
        self.name = str(tensors[_BARE])[:64] if self._is_bare else getattr(declared, "__name__", "record")
        self.shape: dict[str, Any] = {
            "tensors": {
                name: {"dtype": dtype.name, "shape": list(axes)}
                for name, (dtype, axes) in self.tensors.items()
            },
            "fields": normal_form(msgspec.json.schema(fields)) if self._is_typed else fields or {},
        }

    def __reduce__(self) -> tuple[Any, ...]:
        return (from_shape, (self.shape,)) if self.declared is None else (record_codec, (self.declared,))

    def encode(self, value: Any) -> bytes:
        """Return the header and the numbers."""
        return b"".join(self._parts(*self._split(value)))

    def encode_parts(self, value: Any) -> object:
        """Return buffers for the engine to concatenate, or the payload that already holds the only tensor."""
        header, arrays = self._split(value)
        array = arrays[0]
        # Only the array that was created of a payload has it as its base. A part of it has that array.
        payload: Any = array.base
        if type(payload) in _PAYLOADS and len(arrays) == 1 and len(payload) == len(header) + array.nbytes:
            view = memoryview(payload)
            if not view.readonly:
                view[: len(header)] = header
                array.setflags(write=False)
            if view[: len(header)].tobytes() == header:
                return payload
        return self._parts(header, arrays)

    def _split(self, value: Any) -> tuple[bytes, list[Any]]:
        """Return the header with its length and padding, and the contiguous tensors."""
        if self._is_bare:
            fields = {_BARE: value}
        elif self.declared is None:
            fields = dict(value)
        elif isinstance(value, self.declared):
            fields = dict(zip(self._all_names, self._read_all(value), strict=False))
        else:
            raise TypeError(f"expected {self.name}, got {type(value).__name__}")
        arrays: list[Any] = []
        shapes: list[Any] = []
        size = 0
        for rule in self._rules:
            array = _checked(fields.pop(rule[0]), *rule)
            arrays.append(array)
            shapes.append(array.shape)
            size += array.nbytes
        header = _ENCODER.encode((shapes, fields))
        if self._names:
            # This rejects what a reader could not decode.
            header = _ENCODER.encode(self._header.decode(header))
        if len(header) > HEADER_BYTES_MAX or size + len(header) + _HEADER_ROOM * 2 > VALUE_BYTES_MAX:
            raise ValueError(f"{size} bytes of numbers and {len(header)} of other fields are too many")
        header = _LENGTH.pack(len(header)) + header
        return header + bytes(-len(header) % (_ALIGNMENT if size < _LARGE_BYTES else _HEADER_ROOM)), arrays

    def _parts(self, header: bytes, arrays: list[Any]) -> list[Any]:
        parts: list[Any] = [header]
        padding = 0
        for array in arrays:
            if padding:
                parts.append(bytes(padding))
            parts.append(array.ravel().view(_BYTE))
            padding = -array.nbytes % _ALIGNMENT
        return parts

    def decode(self, data: Any) -> Any:
        """Return the value. Its tensors are read-only views of the bytes."""
        total = len(data)
        length = _LENGTH.unpack_from(data)[0] if total >= _LENGTH.size else total
        at = _LENGTH.size + length
        if length > HEADER_BYTES_MAX or at > total:
            raise ValueError("the header is truncated or too long")
        shapes, plain = self._header.decode(memoryview(data)[_LENGTH.size : at])
        fields = msgspec.structs.asdict(plain) if self._is_typed else plain
        rules = self._rules
        sizes = [math.prod(shape) * rule[1].itemsize for shape, rule in zip(shapes, rules, strict=True)]
        if sum(sizes) >= _LARGE_BYTES:
            at += -at % _HEADER_ROOM
        for shape, size, rule in zip(shapes, sizes, rules, strict=True):
            at += -at % _ALIGNMENT
            if at + size > total:
                raise ValueError(f"{total} bytes are too few for the shape {shape}")
            fields[rule[0]] = _checked(numpy.ndarray(shape, rule[1], data, at), *rule)
            at += size
        if at != total:
            raise ValueError(f"{total - at} bytes follow the last tensor")
        if self._is_bare:
            return fields[_BARE]
        return fields if self.declared is None else self.declared(**fields)

    def adapt(self, data: bytes, writer: Codec) -> bytes:
        """Add the defaults of new fields, omit those that this type does not have,
        and widen the numbers.
        """
        fields = fields_of(writer.decode(data))
        for name, layout in self.tensors.items():
            fields[name] = fields[name].astype(layout.dtype, copy=False)
        if self._is_bare:
            return self.encode(fields[_BARE])
        known = (*self.shape["fields"].get("properties", ()), *self.tensors)
        fields = {name: field for name, field in fields.items() if name in known}
        return self.encode(fields if self.declared is None else self.declared(**fields))

    def from_lists(self, lists: list[Any]) -> Any:
        """Return nested lists as a tensor that is in no record.

        Numbers that its dtype would truncate are rejected.
        """
        dtype, axes = self.tensors[_BARE]
        tensor = numpy.array(lists, dtype, ndmin=len(axes))
        if dtype.kind in "biu" and not numpy.array_equal(tensor.ravel(), numpy.ravel(lists)):
            raise ValueError(f"it contains numbers that are not {dtype}")
        return tensor

    def rows(self, values: Any) -> Rows | None:
        """Return None, because values are encoded one by one."""
        return None

    def plain(self, value: Any) -> Any:
        """Return tensors as nested lists, and a record as a dict."""
        return self.plain_fields(fields_of(value))

    def plain_fields(self, fields: Mapping[str, Any]) -> Any:
        """Like `plain`, for the result of `fields_of`."""
        plain = {
            name: field.tolist()
            if isinstance(field, numpy.ndarray)
            else msgspec.to_builtins(field, enc_hook=_scalar)
            for name, field in fields.items()
        }
        return finite(plain[_BARE] if self._is_bare else plain)


def _checked(array: Any, name: str, dtype: Any, rank: int, fixed: list[tuple[int, int]]) -> Any:
    """Return a tensor as a contiguous array. Raises `TypeError` or `ValueError` if it does not fit."""
    if type(array) is not numpy.ndarray:
        if isinstance(array, numpy.ma.MaskedArray) or not isinstance(array, numpy.ndarray | numpy.generic):
            raise TypeError(f"{name or 'the value'} must be an array, not a {type(array).__name__}")
        array = numpy.asarray(array)
    if array.dtype != dtype:
        raise TypeError(f"{name or 'the value'} must have the dtype {dtype}, not {array.dtype}; use .astype")
    shape = array.shape
    if len(shape) != rank or (fixed and any(shape[at] != axis for at, axis in fixed)):
        wanted = ", ".join(str(dict(fixed).get(at, "any")) for at in range(rank))
        raise ValueError(f"{name or 'the value'} must have the shape ({wanted}), not {shape}")
    if not array.flags.c_contiguous:
        array = numpy.ascontiguousarray(array)
    if dtype.kind == "b" and array.size and array.reshape(-1).view(numpy.uint8).max() > 1:
        raise ValueError("a boolean that is neither 0 nor 1")
    return array


def fields_of(value: Any) -> dict[str, Any]:
    """Return the fields of a value by their names. A tensor that is in no record has the empty name."""
    if isinstance(value, numpy.ndarray | numpy.generic):
        return {_BARE: numpy.asarray(value)}
    if isinstance(value, dict):
        return dict(value)
    return {field.name: getattr(value, field.name) for field in _declared_fields(type(value))}


def _scalar(value: Any) -> Any:
    scalar = plain_scalar(value)
    if scalar is None:
        raise TypeError(f"a plain field cannot hold a {type(value).__name__}")
    return scalar


_ENCODER: Final = msgspec.msgpack.Encoder(enc_hook=_scalar)


def _declared_fields(of: Any) -> Sequence[Any]:
    return dataclasses.fields(of) if dataclasses.is_dataclass(of) else msgspec.structs.fields(of)


def _default_of(field: Any) -> Any:
    absent = (dataclasses.MISSING, msgspec.NODEFAULT)
    if field.default_factory not in absent:
        return msgspec.field(default_factory=field.default_factory)
    return msgspec.field() if any(field.default is mark for mark in absent) else field.default


def record_codec(of: Any) -> TensorCodec | None:
    """Return the codec of a dataclass or struct, if one of its fields is annotated with a tensor schema.

    :raises SchemaMismatch: if another field is not plain data
    """
    try:
        hints = get_type_hints(of, include_extras=True)
    except NameError, TypeError:
        return None
    tensors = {
        name: codec.tensors[_BARE]
        for name, hint in hints.items()
        if get_origin(hint) is Annotated
        for note in get_args(hint)[1:]
        if isinstance(codec := getattr(note, "codec", None), TensorCodec) and _BARE in codec.tensors
    }
    if not tensors:
        return None
    others = [field for field in _declared_fields(of) if field.name not in tensors]
    try:
        rows = [(field.name, hints[field.name], _default_of(field)) for field in others]
        return TensorCodec(tensors, of, msgspec.defstruct(of.__name__, rows, kw_only=True))
    except (TypeError, msgspec.MsgspecError) as error:
        raise SchemaMismatch(
            f"a field of {of.__name__} is neither a tensor nor plain data: {one_line(error)}",
            fix="annotate each array with Schema.tensor, at the top level of the record",
            expected="tensors and plain data",
            found=of.__name__,
        ) from None


def from_shape(shape: dict[str, Any]) -> TensorCodec:
    """Return the codec that `shape` describes.

    Raises SchemaMismatch or an error of `CODEC_ERRORS` if it describes none.
    """
    tensors = {name: layout_of(row["dtype"], row["shape"]) for name, row in shape["tensors"].items()}
    if not tensors or (_BARE in tensors and len(tensors) > 1):
        raise ValueError("expected one tensor without a name, or tensors with names")
    return TensorCodec(tensors, None, dict(shape["fields"]))
