"""A durable, append-only log of events in segment files.

A writer holds a lease that ends with its process, and a fencing token that is never reused. Each record
contains a length, checksums, and the schema, time and lineage of its event. When a log is opened, a torn
final write is truncated and reported, whereas corruption is an error (`core/stores/src/segment.rs` describes
the rule).
"""

import contextlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, Self

from meshfold_core.concurrency.closing import Closing
from meshfold_core.errors import StoreUnavailable
from meshfold_core.formats import Format
from meshfold_core.kernel.edge import Edge
from meshfold_core.kernel.failures import report_failure
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, require_same_schema
from meshfold_native import EventLogBase, attach_queue, derive_all

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_native import Queue

__all__ = ("EventLog", "LogReplay")

#: Size of one file of the log. Old records are removed in whole files.
SEGMENT_BYTES: Final = 64 * 1024 * 1024
#: Records that a replay reads at a time.
_PAGE_RECORDS: Final = 1024
_PAGE_BYTES: Final = 8 * 1024 * 1024
#: Maximum number of events that share one fsync.
_COMMIT_EVENTS: Final = 4096
#: Seconds between attempts to write to a full disk.
_RETRY_S: Final = 0.5
_POLL_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class LogReplay:
    """The result of a replay.

    :param first: the number of the first replayed record; 0 if there was none
    :param last: the number of the last one
    :param count: how many records were replayed
    :param missing: the requested range (first, last) that was removed from the log, if any
    """

    first: int
    last: int
    count: int
    missing: tuple[int, int] | None


def _check_format(folder: Path) -> None:
    """Reject a newer log before the engine takes it over or reports it as corrupt.

    Other faults are left to the engine.
    """
    with contextlib.suppress(OSError, ValueError):
        for path in sorted(folder.glob("*.log"))[-1:]:
            with path.open("rb") as file:
                head = file.read(8)
            if head.startswith(b"MFLOG"):
                Format.EVENT_LOG.check(int(head[5:]), path)


class EventLog[T](EventLogBase, Closing):
    """The events of a route, stored durably in a directory.

    :param path: the directory; a writer creates it if it does not exist
    :param route: the route whose events it contains
    :param mode: `read` sees the records that existed when the log was opened.
        `write` fails if another writer is running
    :param take_over: write even if another writer is running. That writer is fenced:
        it cannot append any more
    :param segment_bytes: the size of one file
    :raises StoreUnavailable: if another writer has it open, or the system denies access
    :raises StoreDamaged: if acknowledged records are damaged or missing
    :raises SchemaMismatch: if the log was created with another schema
    :raises UnsupportedFormat: if a newer version has written it
    """

    route: Route[T]

    def __new__(
        cls,
        path: PathLike[str] | str,
        route: Route[T],
        *,
        mode: Literal["read", "write"] = "write",
        take_over: bool = False,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> Self:
        schema = route.schema
        how = "take_over" if take_over and mode == "write" else mode
        _check_format(Path(path))
        self: Self = super().__new__(cls, path, schema.id, schema.version, schema.name, how, segment_bytes)
        self.route = route
        return self

    @property
    def first(self) -> int:
        """The number of the oldest record."""
        return self.state()[0]

    @property
    def last(self) -> int:
        """The number of the newest record; 0 if there never was one. Does not read the files."""
        return self.state()[1] - 1

    @property
    def token(self) -> int:
        """The fencing token of this writer, larger than all earlier ones. 0 for a reader."""
        return self.state()[2]

    @property
    def torn_bytes(self) -> int:
        """The number of bytes of a torn write that were truncated when the log was opened."""
        return self.state()[3]

    def append(self, *events: Event[T]) -> int:
        """Append all events or none, and return the number of the first.

        They are on disk (fsync) when this returns.

        :raises Fenced: if there is a newer writer; nothing was appended
        :raises StoreUnavailable: with `because` `full`: nothing was appended, try again later; `unsure`:
            close the log and open it again
        :raises SchemaMismatch: if an event has another schema
        """
        for event in events:
            require_same_schema(event.route, self.route, "use a log with the schema of the events")
        return self.append_events(events)

    def records(self, start: int = 1, stop: int | None = None) -> Iterator[tuple[int, Event[T]]]:
        """Iterate over the records from number `start` to before `stop`, each with its number.

        :raises StoreDamaged: at the first record whose checksum does not match
        """
        at = max(start, self.first)
        end = self.last + 1 if stop is None else stop
        while at < end:
            rows = self.read_events(self.route, at, min(_PAGE_RECORDS, end - at), _PAGE_BYTES)
            if not rows:
                return
            yield from rows
            at = rows[-1][0] + 1

    def replay(
        self, graph: Kernel, sink: Route[T] | None = None, *, start: int = 1, stop: int | None = None
    ) -> LogReplay:
        """Publish the records from number `start` to before `stop` as new events, in order.

        Each new event has the recorded event as parent, and its key, correlation and device time. It is
        tainted DELIVERY_DUPLICATED, and its `operator` is `replay`. Requested records that were removed are
        reported as `missing`.

        :param sink: the route to publish on. The default is the route of the log
        """
        first = 0
        last = 0
        count = 0
        batch: list[Event[T]] = []
        target = sink or self.route
        for number, event in self.records(start, stop):
            first = first or number
            last = number
            count = count + 1
            batch.append(event)
            if len(batch) == _PAGE_RECORDS:
                derive_all(graph, target, batch, "replay", ["DELIVERY_DUPLICATED"])
                batch = []
        derive_all(graph, target, batch, "replay", ["DELIVERY_DUPLICATED"])
        oldest = self.first
        missing = (start, oldest - 1) if start < oldest else None
        return LogReplay(first, last, count, missing)

    def attach(
        self, graph: Kernel, source: Route[T] | None = None, committed: Route[T] | None = None
    ) -> Appender[T]:
        """Append every further event of `source` to the log. Close the returned object to stop.

        Events that wait together share one fsync. If the disk is full, writing is retried in order and each
        attempt is counted as a failure. A fenced writer stops.

        :param source: the route to read. The default is the route of the log
        :param committed: a route that receives each event after it is on disk,
            with the source event as parent
        :raises SchemaMismatch: if a route has another schema than the log
        """
        origin = source or self.route
        for r in (origin, committed):
            if r is not None:
                require_same_schema(r, self.route, "use a log with the schema of the route")
        return Appender(self, graph, origin, committed)


class Appender[T](Edge):
    """Appends the events of a route to a log, on its own thread. Created by `EventLog.attach`.

    Closing it first appends the waiting events.
    """

    #: Number of events that may wait for the disk. Beyond that, publishers wait.
    WAITING_MAX: Final = 65_536

    def __init__(self, log: EventLog[T], graph: Kernel, source: Route[T], committed: Route[T] | None) -> None:
        queue = attach_queue(
            graph, source, f"log {log.path.name}", "log", self.WAITING_MAX, "block", False, None
        )
        super().__init__(graph, queue.edge)
        self._log = log
        self._queue: Queue = queue
        self._committed = committed
        self._closing = threading.Event()
        self._waiting: list[Event[Any]] = []
        #: the error that stopped it, if any
        self.failed: Exception | None = None
        self._thread = threading.Thread(target=self._run, name=f"log {log.path.name}", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while self.failed is None:
            if not self._waiting:
                self._waiting = list(self._queue.take(_COMMIT_EVENTS))
            if self._waiting:
                self._commit()
            elif self._closing.is_set() or not self._queue.open:
                return
            else:
                self._queue.wait(_POLL_S)

    def _commit(self) -> None:
        try:
            self._log.append_events(self._waiting)
        except StoreUnavailable as error:
            report_failure(self._graph, self._edge, error)
            if error.because != "full" or self._closing.is_set():
                self.failed = error
            self._closing.wait(_RETRY_S)
            return
        except Exception as error:  # noqa: BLE001 - kept as `failed`, and raised when it is closed
            report_failure(self._graph, self._edge, error)
            self.failed = error
            return
        if self._committed is not None:
            derive_all(self._graph, self._committed, self._waiting, "commit", [])
        self._waiting = []

    @property
    def uncommitted(self) -> int:
        """The number of events of the route that are not on disk yet."""
        return len(self._waiting) + self._queue.pending

    def close(self) -> None:
        """Append the waiting events, then detach. Idempotent.

        :raises Fenced: if it stopped because there is a newer writer
        :raises StoreUnavailable: if the waiting events cannot be written. `uncommitted` is their number
        """
        self._closing.set()
        if self._thread is not threading.current_thread():
            self._thread.join()
        super().close()
        if self.failed is not None:
            failed = self.failed
            self.failed = None
            raise failed
