"""The usage of a route at format level 3, which has the fields of all its parts in one record."""

import msgspec

from meshfold_mesh.durable.ranges import SeqRange
from meshfold_mesh.protocol.expired_run import ExpiredRun
from meshfold_mesh.protocol.store import ExpiredWriter, StreamOffset
from meshfold_mesh.voter.store.catalog.counted_messages import MessageSpan
from meshfold_mesh.voter.store.catalog.recorded_rows import RecordedRows
from meshfold_mesh.voter.store.catalog.stored_rows import StoredRows
from meshfold_mesh.voter.store.catalog.usage import RouteUsage, StoredStatement

__all__ = ("UsageOfLevel3",)


class UsageOfLevel3(msgspec.Struct):
    """See `RouteUsage`."""

    generation: str
    spans: list[MessageSpan] = []
    size_bytes: int = 0
    last_seq: int = 0
    newest: StreamOffset = StreamOffset()
    floor_seq: int = 0
    expired_seq: int = 0
    expired_events: int = 0
    has_uncounted_expiry: bool = False
    expired_before_link: dict[str, int] = {}
    labels: dict[bytes, tuple[int, int]] = {}
    earlier_labels: dict[bytes, tuple[int, int, int]] = {}
    mark: int = 0
    charges: dict[str, int] = {}
    extents: dict[bytes, list[SeqRange]] = {}
    evicted: tuple[int, int] = (0, 0)
    expired_run: ExpiredRun | None = None
    schemas: dict[bytes, int] = {}
    recorded: RecordedRows = msgspec.field(default_factory=RecordedRows)
    stored: StoredRows = msgspec.field(default_factory=StoredRows)
    last_events: StreamOffset = StreamOffset()
    pause: tuple[int, StreamOffset] = (0, StreamOffset())
    expired_ns: int = 0
    expected_events: int = 0
    subjects: dict[str, SeqRange] = {}
    last_entries: dict[bytes, StreamOffset] = {}
    retired: dict[bytes, tuple[int, int]] = {}
    previous_runs: dict[bytes, tuple[int, int]] = {}
    appenders: list[bytes] = []
    compacted: StreamOffset = StreamOffset()
    snapshot_epochs: tuple[int, ...] = ()
    events_ns: dict[bytes, int] = {}
    statement: StoredStatement | None = None
    offline_writers: list[tuple[ExpiredWriter, int]] = []
    offline_writers_hlc: int = 0
    replaced_seq: int = 0

    def upgraded(self) -> RouteUsage:
        """Return the same usage in its parts. Most of them find their fields here by name."""
        parts: dict[str, object] = dict.fromkeys(("messages", "index", "writers", "mirror"), self)
        parts["snapshots"] = self.compacted, self.replaced_seq, self.snapshot_epochs, self.mark
        parts["expired"] = (
            self.expired_seq,
            self.expired_events,
            self.expired_ns,
            self.has_uncounted_expiry,
            self.expired_before_link,
            self.expired_run,
        )
        return msgspec.convert(msgspec.structs.asdict(self) | parts, RouteUsage, from_attributes=True)
