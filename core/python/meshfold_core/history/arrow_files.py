"""Parquet and Arrow files of events.

Both formats have the columns of `table_of`, but only the Arrow file can be read back. It has
two extra columns, with the address and the whole event in the first row of each event. Its schema metadata
holds the route, and its final, empty batch holds the gaps.
"""

from collections.abc import Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import IO, Any, Final

from meshfold_core.errors import ConfigError, DecodeError, WiringError
from meshfold_core.formats import Format
from meshfold_core.history.gap import Gap, LossReason
from meshfold_core.history.layout import Layout
from meshfold_core.history.table import row_counts, table_of
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.record_codec import NEWEST_LEVEL, EarlierShape, VersionedCodec
from meshfold_core.schema.codec import CODEC_ERRORS, missing, one_line
from meshfold_native import pack_events, unpack_events, with_payload

try:
    import pyarrow as pa
    import pyarrow.parquet as pq
except ImportError:
    raise missing("pyarrow", "a file of Parquet or Arrow") from None

__all__ = ("ArrowFile", "ParquetFile", "read_arrow_file")


_VERSION: Final = b"meshfold.version"
_ROUTE: Final = b"meshfold.route"
_SCHEMA: Final = b"meshfold.schema"
_GAPS: Final = b"meshfold.gaps"
_DAMAGED: Final[tuple[type[BaseException], ...]] = (*CODEC_ERRORS, OSError, WiringError, DecodeError)


@dataclass(frozen=True)
class _GapOfLevel3(Gap):
    reason: LossReason


_GAP_LIST: Final = VersionedCodec(
    "history.gaps",
    list[Gap],
    "json",
    since=4,
    earlier=[EarlierShape(3, list[_GapOfLevel3], lambda gaps: [Gap(*astuple(gap)) for gap in gaps])],
)


class ParquetFile:
    """One row group for each `write`. Implements `RowFile`."""

    def __init__(self, file: IO[bytes], layout: Layout) -> None:
        self._layout = layout
        schema = table_of(layout, []).schema
        # Times and ids do not repeat, so building their dictionaries would be wasted.
        repeating = [name for name in schema.names if name not in (layout.time, layout.id)]
        dictionaries: Any = any(map(pa.types.is_nested, schema.types)) or repeating
        self._writer = pq.ParquetWriter(file, schema, compression="zstd", use_dictionary=dictionaries)

    def write(self, events: Sequence[Event[Any]]) -> None:
        """Add events."""
        self._writer.write_table(table_of(self._layout, events))

    def finish(self, gaps: Sequence[Gap]) -> None:
        """Write the end of the file."""
        self._writer.close()


class ArrowFile:
    """A file that `read_arrow_file` reads. Implements `RowFile`."""

    def __init__(self, file: IO[bytes], layout: Layout, route: Route[Any]) -> None:
        self._layout = layout
        about = {
            _VERSION: b"%d" % Format.HISTORY.version,
            _ROUTE: route.address.encode(),
            _SCHEMA: route.schema.description,
        }
        self._schema = self._table([]).schema.with_metadata(about)
        self._writer = pa.ipc.new_file(file, self._schema, options=pa.ipc.IpcWriteOptions(compression="zstd"))

    def _table(self, events: Sequence[Event[Any]]) -> Any:
        addresses: list[str | None] = []
        packed: list[bytes | None] = []
        for event, count in zip(events, row_counts(self._layout, events), strict=True):
            addresses += [event.route.address, *[None] * (count - 1)]
            packed += [pack_events([event]), *[None] * (count - 1)]
        table = table_of(self._layout, events)
        table = table.append_column(self._layout.free_name("_route"), pa.array(addresses, pa.string()))
        return table.append_column(self._layout.free_name("_event"), pa.array(packed, pa.large_binary()))

    def write(self, events: Sequence[Event[Any]]) -> None:
        """Add events."""
        self._writer.write_table(self._table(events))

    def finish(self, gaps: Sequence[Gap]) -> None:
        """Write the end of the file."""
        end = pa.RecordBatch.from_pylist([], self._schema)
        self._writer.write_batch(end, custom_metadata={_GAPS: _GAP_LIST.encode(list(gaps), NEWEST_LEVEL)})
        self._writer.close()


def read_arrow_file[T](path: Path, route: Route[T]) -> tuple[list[Event[T]], list[Gap]]:
    """Return the events and the gaps of a file. Raises the same errors as `History.load`."""
    try:
        file = path.open("rb")
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}", item=str(path)) from None
    with file:
        try:
            return _read(pa.ipc.open_file(file), path, route)
        except _DAMAGED as error:
            raise ConfigError(
                f"{path} is not a saved history, or is damaged: {one_line(error)}",
                fix="only a file that was saved or exported as .arrow can be loaded",
                item=str(path),
            ) from None


def _read[T](reader: Any, path: Path, route: Route[T]) -> tuple[list[Event[T]], list[Gap]]:
    about: dict[bytes, bytes] = reader.schema.metadata or {}
    Format.HISTORY.check(int(about[_VERSION]), path)
    saved = Address.parse(about[_ROUTE].decode())
    if saved.pattern != route.addr.pattern:
        raise ConfigError(f"{path} has the events of {saved.short}, not of {route.text}", item=str(path))
    is_converted = about[_SCHEMA] != route.schema.description
    convert = route.schema.converter(about[_SCHEMA])
    table = reader.read_all()
    table.validate(full=True)
    routes = RouteFinder([route])
    events: list[Event[T]] = []
    for address, packed in zip(table.columns[-2].to_pylist(), table.columns[-1].to_pylist(), strict=True):
        if packed is not None:
            (event,) = unpack_events(routes[address], packed)
            if is_converted and (payload := event.payload) is not None:
                event = with_payload(event, event.route, convert(payload))
            events.append(event)
    _, end = reader.get_batch_with_custom_metadata(reader.num_record_batches - 1)
    return events, _GAP_LIST.decode(end[_GAPS])
