"""Calls that read and change application keys in the control log."""

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.access import Access, Administers, ChangesKey, ReadsKeys
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record

__all__ = (
    "LOG_GET",
    "LOG_SNAPSHOT",
    "LOG_SUBMIT",
    "LOG_USAGE",
    "LOG_WATCH",
    "ChangePage",
    "CommitResult",
    "LogChange",
    "LogCommand",
    "LogItem",
    "LogKey",
    "LogUsage",
    "LogValue",
    "OwnerUsage",
    "ReadSnapshot",
    "SnapshotPage",
    "WatchLog",
)


class LogKey(Record, frozen=True):
    """Names a key."""

    key: str


class LogValue(Record, frozen=True):
    """The value of a key. The version is 0 if the key is absent."""

    value: bytes
    version: Count


class LogCommand(ChangeRequest, frozen=True):
    """A change to one key."""

    #: the name of an `Op`
    op: str
    key: str
    #: an idempotency key, which makes a retry harmless
    id: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    value: bytes = b""
    #: for `COMPARE_AND_SET`: the version that the key must have
    version: Count = 0


class CommitResult(Record, frozen=True):
    """The log index of a change, or None if the key had a different version."""

    index: Count | None


class WatchLog(Record, frozen=True):
    """Requests the changes after an index to the keys with a prefix."""

    prefix: str
    after: Count


class LogChange(Record, frozen=True, array_like=True):
    """A committed change. The value is None if the key was deleted."""

    index: Count
    key: str
    value: bytes | None


class ChangePage(Record, frozen=True):
    """All requested changes up to an index."""

    changes: list[LogChange]
    upto: Count


class ReadSnapshot(Record, frozen=True):
    """Requests the keys with a prefix: the first page, or the page after a cursor."""

    prefix: str
    cursor: str = ""


class LogItem(Record, frozen=True, array_like=True):
    """A key in a snapshot."""

    key: str
    version: Count
    value: bytes


class SnapshotPage(Record, frozen=True):
    """Keys with their values at one index. The cursor is empty on the last page."""

    index: Count
    items: list[LogItem]
    cursor: str


class OwnerUsage(Record, frozen=True):
    """The storage that the keys of one owner use."""

    owner: str
    size_bytes: Count = msgspec.field(name="bytes")
    keys: Count


class LogUsage(Record, frozen=True):
    """The storage that applications use in the log."""

    owners: list[OwnerUsage]


LOG_GET: Final = Call(
    "log_get",
    LogKey,
    LogValue,
    answered_by="leader",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(ReadsKeys("key")),
)
LOG_SUBMIT: Final = Call(
    "log_submit",
    LogCommand,
    CommitResult,
    answered_by="leader",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=True,
    work=500,
    access=Access(ChangesKey("key", "op")),
)
LOG_WATCH: Final = Call(
    "log_watch",
    WatchLog,
    ChangePage,
    answered_by="voter",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(ReadsKeys("prefix")),
)
LOG_SNAPSHOT: Final = Call(
    "log_snapshot",
    ReadSnapshot,
    SnapshotPage,
    answered_by="leader",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(ReadsKeys("prefix"), scope="Only the sender's own cursors"),
)
LOG_USAGE: Final = Call(
    "log_usage",
    Empty,
    LogUsage,
    answered_by="voter",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Administers("see who takes up how much of the control log")),
)
