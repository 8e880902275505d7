"""Export of events to a file, in the format that its extension selects.

The file gets its final name only once it is complete.
"""

import contextlib
import os
import tempfile
from collections.abc import Callable, Generator, Sequence
from functools import partial
from itertools import filterfalse
from operator import attrgetter
from pathlib import Path
from typing import IO, Any, Protocol, Self

from meshfold_core.errors import ConfigError
from meshfold_core.history.gap import Gap
from meshfold_core.history.layout import Layout, sample_of
from meshfold_core.history.text_files import CsvFile, JsonLinesFile
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.results import has_window
from meshfold_core.model.route import Route
from meshfold_native import widest_event

__all__ = ("HistoryWriter", "write_events")

_log = get_logger("meshfold.core")


class RowFile(Protocol):
    """A file of one format."""

    def write(self, events: Sequence[Event[Any]]) -> None:
        """Add events."""
        ...

    def finish(self, gaps: Sequence[Gap]) -> None:
        """Write the end of the file."""
        ...


def _format_of(path: Path, route: Route[Any]) -> Callable[[IO[bytes], Layout], RowFile]:
    match path.suffix.lower():
        case ".csv":
            return CsvFile
        case ".jsonl":
            return JsonLinesFile
        case ".parquet":
            from meshfold_core.history.arrow_files import ParquetFile

            return ParquetFile
        case ".arrow":
            from meshfold_core.history.arrow_files import ArrowFile

            return partial(ArrowFile, route=route)
        case _:
            raise ConfigError(
                f"the name of {path} does not say its format",
                fix="end it with .arrow, .parquet, .csv or .jsonl",
                item=str(path),
            )


def write_events(
    file: IO[bytes],
    extension: str,
    route: Route[Any],
    events: Sequence[Event[Any]],
    gaps: Sequence[Gap],
    *,
    replaced: bool = False,
) -> None:
    """Write events to an open file, in a format such as `csv`. It raises the errors of `HistoryWriter`."""
    layout = Layout(route.schema, sample_of(events), replaced=replaced)
    rows = _format_of(Path(f"events.{extension}"), route)(file, layout)
    if events:
        rows.write(events)
    rows.finish(gaps)


class HistoryWriter:
    """A context manager that writes a history file, and deletes it unless `finish` was called.

    The file is readable only by its owner.

    :param sample: see `Layout`. By default, it is taken from the first events that are written
    :param replaced: see `Layout`
    :raises ConfigError: from every method, if the format is unknown or the file cannot be written
    :raises SchemaMismatch: if the format needs pyarrow, and that is not installed
    """

    def __init__(
        self, path: Path, route: Route[Any], sample: Event[Any] | None = None, *, replaced: bool = False
    ) -> None:
        self._new_layout = partial(Layout, route.schema, replaced=replaced)
        self._layout = None if sample is None else self._new_layout(sample)
        self._path = path
        self._route = route
        self._format = _format_of(path, route)
        self._rows: RowFile | None = None
        self._is_finished = False
        self._without_payload = 0
        self._without_bounds = 0
        with self._writing():
            descriptor, self._temporary = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        self._file = os.fdopen(descriptor, "wb")

    @contextlib.contextmanager
    def _writing(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            raise ConfigError(
                f"cannot write {self._path}: {error.strerror or error}", item=str(self._path)
            ) from None

    def _begin(self, events: Sequence[Event[Any]]) -> RowFile:
        if self._layout is None:
            self._layout = self._new_layout(sample_of(events))
        if column := self._layout.missing_column(events):
            raise ConfigError(
                f"later events of {self._route.text} need the column {column}, which its first ones lack",
                fix="export the readings and the results as separate ranges of time, or use `History.save`",
                item=str(self._path),
            )
        if not self._layout.bounds and widest_event(events)[1]:
            self._without_bounds += sum(map(has_window, events))
        if self._rows is None:
            self._rows = self._format(self._file, self._layout)
        return self._rows

    def write(self, events: Sequence[Event[Any]]) -> None:
        """Add events.

        :raises DecodeError: if a value does not fit its column
        :raises ConfigError: if one is provisional or incomplete, and the file has no column for that
        """
        if events:
            with self._writing():
                self._begin(events).write(events)
            empty = filterfalse(attrgetter("payload_size"), events)
            self._without_payload += sum(event.payload_reference is not None for event in empty)

    def finish(self, gaps: Sequence[Gap]) -> None:
        """Complete the file and rename it into place, replacing any existing file."""
        with self._writing():
            rows = self._begin(())
            self._rows = None
            rows.finish(gaps)
            self._file.flush()
            os.fsync(self._file.fileno())
            os.replace(self._temporary, self._path)
        self._is_finished = True
        if self._without_payload:
            _log.warning(
                "%s has only the metadata of %d lazy events; open their payloads with `graph.payloads.open`",
                self._path,
                self._without_payload,
            )
        if self._without_bounds:
            _log.warning(
                "%s lacks the windows of %d results, because its first events have none;"
                " export the results as a separate range of time",
                self._path,
                self._without_bounds,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError), self._file:
            if self._rows is not None:
                # Otherwise Arrow would try to finish the file later, after it has been closed.
                self._rows.finish(())
        if not self._is_finished:
            Path(self._temporary).unlink(missing_ok=True)
