"""The codec for Arrow record batches.

Each batch is one IPC message without the schema, which the route declares. Values may come from any library
that implements the Arrow PyCapsule interface. `meshfold_core.schema.arrow_message` checks every received
message before a library parses it, and pyarrow fully validates it afterwards.
"""

from itertools import accumulate
from typing import Any

from meshfold_core.errors import SchemaMismatch
from meshfold_core.schema.arrow_message import check_message
from meshfold_core.schema.arrow_types import field_document, field_of
from meshfold_core.schema.codec import CODEC_ERRORS, Codec, Rows, finite, missing, one_line

try:
    import pyarrow as pa
except ImportError:
    raise missing("pyarrow", "an arrow schema") from None

__all__ = ("ArrowCodec", "from_shape", "record_batches", "scalar_rows", "struct_rows")

FIELDS_MAX = 4096
#: Arrow types that hold the same values. The first is the one that is encoded.
_LAYOUTS = (
    ("string", "large_string", "string_view"),
    ("binary", "large_binary", "binary_view"),
)


class ArrowCodec:
    """Encodes record batches of one Arrow schema."""

    def __init__(self, schema: Any) -> None:
        try:
            self._schema = (schema if isinstance(schema, pa.Schema) else pa.schema(schema)).remove_metadata()
        except CODEC_ERRORS as error:
            raise SchemaMismatch(
                f"{str(schema)[:60]!r} is not an Arrow schema: {one_line(error)}",
                fix="pass a schema of any library with the Arrow PyCapsule interface",
                expected="an Arrow schema",
                found=type(schema).__name__,
            ) from None
        names = self._schema.names
        if not names or len(set(names)) < len(names) or len(names) > FIELDS_MAX:
            raise SchemaMismatch(
                "an Arrow schema needs at least one column, and all names must differ",
                expected=f"1 to {FIELDS_MAX} different names",
                found=str(names)[:80],
            )
        self.shape: dict[str, Any] = {"fields": [field_document(field) for field in self._schema]}
        # Metadata is removed, also from nested fields, because it is not part of the identity.
        self._schema = pa.schema([field_of(row) for row in self.shape["fields"]])

    def encode(self, value: Any) -> bytes:
        """Encode a batch as one IPC message."""
        data: bytes = self._batch(value).serialize().to_pybytes()
        return data

    def _batch(self, value: Any) -> Any:
        batch = _one_batch(value)
        if batch.schema.names != self._schema.names:
            raise TypeError(f"expected the columns {self._schema.names}, got {batch.schema.names}")
        columns = [
            _laid_out(column, field) for column, field in zip(batch.columns, self._schema, strict=True)
        ]
        made = pa.RecordBatch.from_arrays(columns, schema=self._schema)
        made.validate(full=True)
        return made

    def decode(self, data: bytes) -> Any:
        """Decode a batch and validate it completely."""
        check_message(data)
        batch = pa.ipc.read_record_batch(pa.py_buffer(data), self._schema)
        batch.validate(full=True)
        for column, field in zip(batch.columns, self._schema, strict=True):
            _reject_stray_offsets(column)
            _reject_nulls(column, field)
        return batch

    def adapt(self, data: bytes, writer: Codec) -> bytes:
        """Widen the columns, and fill new ones with nulls."""
        batch = writer.decode(data)
        columns = [
            batch[field.name].cast(field.type)
            if field.name in batch.schema.names
            else pa.nulls(len(batch), field.type)
            for field in self._schema
        ]
        return self.encode(pa.RecordBatch.from_arrays(columns, schema=self._schema))

    def rows(self, values: Any) -> Rows | None:
        """Return one row for each batch of a table or stream."""
        if isinstance(values, list | tuple):
            return None
        if not hasattr(values, "__arrow_c_stream__") and not hasattr(values, "__arrow_c_array__"):
            return None
        return _joined([self.encode(batch) for batch in record_batches(values)])

    def plain(self, value: Any) -> Any:
        """Return a list of rows. A date or a time outside Python's range stays an integer."""
        batch = pa.record_batch(value)
        try:
            rows = batch.to_pylist()
        except OverflowError, ValueError:
            rows = list(map(_python_value, batch.to_struct_array()))
        return finite(_texts(rows))


def _python_value(scalar: Any) -> Any:
    try:
        return scalar.as_py()
    except OverflowError, ValueError:
        if isinstance(scalar, pa.StructScalar):
            return {name: _python_value(item) for name, item in scalar.items()}
        if isinstance(scalar, pa.ListScalar):
            return list(map(_python_value, scalar.values))
        return _python_value(scalar.value) if isinstance(scalar, pa.DictionaryScalar) else scalar.value


def _texts(value: Any) -> Any:
    """Convert dates, times and decimals to text."""
    if isinstance(value, dict):
        return {key: _texts(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_texts(item) for item in value]
    return value if value is None or isinstance(value, bool | int | float | str | bytes) else str(value)


def from_shape(shape: dict[str, Any]) -> ArrowCodec:
    """Return the codec that `shape` describes.

    Raises SchemaMismatch or an error of `CODEC_ERRORS` if it describes none.
    """
    return ArrowCodec(pa.schema([field_of(row) for row in shape["fields"]]))


def record_batches(value: Any) -> list[Any]:
    """Return the batches of an Arrow table, stream or array."""
    if isinstance(value, pa.RecordBatch):
        return [value]
    if hasattr(value, "__arrow_c_stream__"):
        return list(pa.table(value).to_batches())
    if hasattr(value, "__arrow_c_array__"):
        return [pa.record_batch(value)]
    raise TypeError(f"expected an Arrow batch, got {type(value).__name__}")


def _one_batch(value: Any) -> Any:
    batches = record_batches(value)
    if len(batches) > 1:
        batches = pa.Table.from_batches(batches).combine_chunks().to_batches()
    if len(batches) > 1:
        raise ValueError("the table has more than one batch; use publish_many")
    return batches[0] if batches else pa.table(value).schema.empty_table().to_batches()[0]


def _laid_out(column: Any, field: Any) -> Any:
    if column.type != field.type:
        same = any({str(column.type), str(field.type)} <= set(layouts) for layouts in _LAYOUTS)
        if not same and not _equal_but_nullable(column.type, field.type):
            raise TypeError(f"column {field.name} is {column.type}, not {field.type}")
        column = column.cast(field.type)
    _reject_nulls(column, field)
    return column


def _equal_but_nullable(have: Any, want: Any) -> bool:
    """Return whether two nested types differ only in which parts may be null.

    `_reject_nulls` checks the data.
    """

    def loose(node: Any) -> Any:
        if isinstance(node, dict):
            return {
                key: loose(item)
                for key, item in node.items()
                if key != "nullable" and not _item_name(node, key)
            }
        return [loose(item) for item in node] if isinstance(node, list) else node

    def _item_name(node: dict[str, Any], key: str) -> bool:
        return key == "name" and node.get(key) in ("item", "element", "")

    return bool(loose(field_document(pa.field("", have))) == loose(field_document(pa.field("", want))))


def _reject_stray_offsets(column: Any) -> None:
    """Reject invalid offsets of a column without rows.

    Full validation does not check them, but writing the column would fail.

    :raises ValueError: if there are any
    """
    kinds = pa.types
    type_ = column.type
    if kinds.is_struct(type_):
        for index in range(type_.num_fields):
            _reject_stray_offsets(column.field(index))
        return
    narrow = kinds.is_list(type_) or kinds.is_string(type_) or kinds.is_binary(type_)
    wide = kinds.is_large_list(type_) or kinds.is_large_string(type_) or kinds.is_large_binary(type_)
    if (narrow or wide) and not len(column):
        offsets = column.buffers()[1]
        if offsets is not None and any(memoryview(offsets).cast("B")[: 4 if narrow else 8]):
            raise ValueError("a column without rows has non-zero offsets")
    if kinds.is_list(type_) or kinds.is_large_list(type_) or kinds.is_fixed_size_list(type_):
        _reject_stray_offsets(column.values)


def _reject_nulls(column: Any, field: Any) -> None:
    """Reject a null where the schema does not allow one, at any depth.

    :raises ValueError: if there is one
    """
    if not field.nullable and column.null_count:
        raise ValueError(f"column {field.name} holds a null")
    if pa.types.is_struct(field.type):
        for index in range(field.type.num_fields):
            _reject_nulls(column.field(index), field.type.field(index))
    elif pa.types.is_list(field.type) or pa.types.is_large_list(field.type):
        _reject_nulls(column.flatten(), field.type.value_field)


def _joined(messages: list[bytes]) -> Rows:
    offsets = [0, *accumulate(map(len, messages))]
    return b"".join(messages), memoryview(pa.array(offsets, pa.int64()).buffers()[1]).cast("q")


def _column(values: Any) -> Any:
    """Return the given values as one Arrow array."""
    if hasattr(values, "__arrow_c_array__"):
        array = pa.array(values)
    else:
        array = pa.chunked_array(values).combine_chunks()
        if isinstance(array, pa.ChunkedArray):
            array = pa.concat_arrays(array.chunks)
    array.validate(full=True)
    if array.null_count:
        raise ValueError(f"{array.null_count} nulls; drop or fill them")
    return array


def scalar_rows(kind: str, values: Any) -> Rows:
    """Return the rows of an Arrow array for a scalar schema.

    Numbers are converted only if the result is exact. Nulls are rejected.
    """
    array = _column(values)
    kinds = pa.types
    have = array.type
    number = kinds.is_integer(have) or (kind == "float" and kinds.is_floating(have))
    if kind in ("int", "float") and number:
        width = pa.int64() if kind == "int" else pa.float64()
        array = array.cast(width)
        data = memoryview(array.buffers()[1] or b"").cast("B")
        return data[array.offset * 8 : (array.offset + len(array)) * 8], 8
    if kind == "bool" and kinds.is_boolean(have):
        array = array.cast(pa.uint8())
        data = memoryview(array.buffers()[1] or b"").cast("B")
        return data[array.offset : array.offset + len(array)], 1
    text = kinds.is_string(have) or kinds.is_large_string(have) or kinds.is_string_view(have)
    octets = kinds.is_binary(have) or kinds.is_large_binary(have) or kinds.is_binary_view(have)
    if (kind == "str" and text) or (kind == "bytes" and octets):
        array = array.cast(pa.large_string() if text else pa.large_binary())
        _, offsets, data = array.buffers()
        window = memoryview(offsets).cast("q")[array.offset : array.offset + len(array) + 1]
        return memoryview(data or b"").cast("B"), window
    raise TypeError(f"an Arrow array of {have} on a {kind} route")


def struct_rows(values: Any, dtype: Any) -> Any:
    """Return the rows of a batch as a structured NumPy array, with columns matched by name.

    Numbers are converted only if the result is exact. Nulls are rejected.
    """
    import numpy

    if dtype.names is None:
        batch = pa.record_batch({"": _column(values)})
        out = numpy.empty(len(batch), dtype)
        targets = [out]
    else:
        batch = _one_batch(values)
        if tuple(batch.schema.names) != dtype.names:
            raise TypeError(f"expected the columns {list(dtype.names)}, got {batch.schema.names}")
        out = numpy.empty(len(batch), dtype)
        targets = [out[name] for name in dtype.names]
    for name, column, target in zip(batch.schema.names, batch.columns, targets, strict=True):
        column.validate(full=True)
        if column.null_count:
            raise ValueError(f"column {name} holds {column.null_count} nulls")
        if target.ndim != 1:
            raise TypeError(f"column {name}: fields with axes are not filled from Arrow")
        given = column.to_numpy(zero_copy_only=False)
        if not numpy.can_cast(given.dtype, target.dtype, "safe"):
            raise TypeError(f"column {name} is {column.type}, which {target.dtype} does not hold")
        target[...] = given
    return out
