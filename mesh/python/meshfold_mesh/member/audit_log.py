"""A node's audit log: who requested what, whether it was allowed, why, and under which grant.

Identical entries between two writes are merged into one entry with a `count`. Nothing else is merged. A
thread writes the entries every `WRITE_S` and once more at shutdown. The file has one JSON document in each
line. Anyone who can write to it can change it unnoticed, so each entry is also emitted as a log record, which
a collector can send to another machine.
"""

import asyncio
import logging
import os
from collections import Counter, OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.logs import get_logger
from meshfold_core.record_codec import Codec
from meshfold_core.text import encodable
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.protocol.node_queries import AuditEntry, AuditTail
from meshfold_mesh.protocol.replicas import member_of

__all__ = ("AuditLog", "parse_audit_log")

FILE_BYTES_MAX: Final = 16 * 1024 * 1024
FILES_MAX: Final = 8
#: The seconds between writes. A crash loses at most the entries of one interval.
WRITE_S: Final = 10.0
#: The maximum distinct entries between two writes, in total and per party. Further entries are counted in a
#: single entry for their principal, so that nobody can hide the actions of others by flooding the log.
PENDING_MAX: Final = 1024
PENDING_EACH_MAX: Final = 128
#: The maximum entries in one response to `audit`.
TAIL_MAX: Final = 2000
TAIL_BYTES_MAX: Final = 700 * 1024
#: Longer texts of an entry are truncated.
TEXT_CHARS_MAX: Final = 500
_ENTRY: Final = Codec("audit.entry", AuditEntry, "json")

_log = get_logger("meshfold.mesh")
_audit_logger = get_logger("meshfold.audit")


class _Entry(NamedTuple):
    who: str
    action: str
    route: str
    allowed: bool
    because: str
    grant: str


@dataclass(frozen=True, slots=True)
class _Noted:
    first_ms: int
    count: int
    #: how many of them were emitted as log records before a write that failed
    emitted: int = 0


def parse_audit_log(node: str, lines: Iterable[bytes]) -> AuditTail:
    """Return the entries in the lines of an audit log, and count the lines that are not entries."""
    entries: list[AuditEntry] = []
    unreadable = 0
    for line in filter(None, lines):
        try:
            entries.append(_ENTRY.decode(line))
        except msgspec.MsgspecError, ValueError:
            unreadable += 1
    return AuditTail(node, entries, unreadable)


def _with_count(entry: _Entry, at_ms: int, count: int) -> AuditEntry:
    who, action, route, because = (
        encodable(text, TEXT_CHARS_MAX) for text in (entry.who, entry.action, entry.route, entry.because)
    )
    return AuditEntry(at_ms, who, action, route, entry.allowed, because, entry.grant, count)


def _party(who: str) -> str:
    """Return the party that a principal's entries count against.

    A member and its replicas are one party, and so are all remote sites, because whoever controls one such
    name can create more.
    """
    return "@" if who.startswith("@") else member_of(who)


class AuditLog:
    """The log of one node. It writes nothing until it is opened."""

    def __init__(self, node: str, clock: HybridClock) -> None:
        self._node = node
        self._clock = clock
        self._path: Path | None = None
        self._pending: OrderedDict[_Entry, _Noted] = OrderedDict()
        #: pending entries of each party
        self._entries: Counter[str] = Counter()
        #: the number of entries beyond the limits, by principal
        self._overflow: Counter[str] = Counter()
        self._writing = asyncio.Lock()

    def open(self, folder: Path) -> None:
        """Continue the log in `folder`."""
        self._path = folder / "audit.log"

    def record(
        self, who: str, action: str, route: str, allowed: bool, because: str, grant: str = "", count: int = 1
    ) -> None:
        """Add an entry. It is written within `WRITE_S`."""
        entry = _Entry(who, action, route, allowed, because, grant)
        known = self._pending.get(entry)
        if known is None:
            if len(self._pending) >= PENDING_MAX or self._entries[_party(who)] >= PENDING_EACH_MAX:
                self._overflow[who] += count
                return
            known = _Noted(self._clock.now_ms(), 0)
            self._entries[_party(who)] += 1
        self._pending[entry] = replace(known, count=known.count + count)

    def start(self, scope: Scope) -> None:
        """Write every `WRITE_S` from now on, and when the scope closes.

        A disk error is reported as a problem, and the write is retried.
        """
        scope.defer(self._flush_last)
        scope.every("writing", WRITE_S, self.flush, at_once=False, problem="the audit log cannot be written")

    async def _flush_last(self) -> None:
        try:
            await self.flush()
        except OSError as error:
            _log.warning("the last entries of the audit log cannot be written: %s", error)

    async def flush(self) -> None:
        """Emit and write the pending entries. They are on disk on return.

        :raises OSError: if they cannot be written; they stay pending, and are not emitted again
        """
        # A cancelled caller must not let the next write start before this one has finished.
        await uninterrupted(self._write())

    async def _write(self) -> None:
        async with self._writing:
            for who, count in self._overflow.items():
                text = f"more than {PENDING_EACH_MAX} distinct entries in {WRITE_S:.0f} s"
                many = _Entry(who, "many", "", False, text, "")
                known = self._pending.get(many, _Noted(self._clock.now_ms(), 0))
                self._pending[many] = replace(known, count=known.count + count)
            self._overflow.clear()
            noted = self._pending
            self._pending = OrderedDict()
            self._entries.clear()
            if not noted or self._path is None:
                return
            self._emit(noted)
            entries = (_with_count(entry, note.first_ms, note.count) for entry, note in noted.items())
            try:
                await asyncio.to_thread(self._append, b"".join(_ENTRY.encode(own) + b"\n" for own in entries))
            except OSError:
                self._put_back(noted)
                raise

    def _emit(self, noted: OrderedDict[_Entry, _Noted]) -> None:
        """Emit a log record for each entry. This comes first, so that a full disk does not prevent it."""
        if not _audit_logger.isEnabledFor(logging.INFO):
            return
        for key, note in noted.items():
            if note.count > note.emitted:
                noted[key] = replace(note, emitted=note.count)
                entry = _with_count(key, note.first_ms, note.count - note.emitted)
                fields = {"node": self._node, **msgspec.structs.asdict(entry)}
                _audit_logger.info("%s: %s", self._node, entry.text(), extra={"audit": fields})

    def _put_back(self, noted: OrderedDict[_Entry, _Noted]) -> None:
        """Requeue entries that could not be written, ahead of those that were added since."""
        added = self._pending
        self._pending = noted
        for entry, earlier in added.items():
            known = noted.get(entry)
            if known is None and len(noted) >= PENDING_MAX:
                self._overflow[entry.who] += earlier.count
            elif known is None:
                noted[entry] = earlier
            else:
                noted[entry] = replace(known, count=known.count + earlier.count)
        self._entries = Counter(_party(entry.who) for entry in noted)

    def _append(self, data: bytes) -> None:
        assert self._path is not None
        if self._path.exists() and self._path.stat().st_size + len(data) > FILE_BYTES_MAX:
            for number in range(FILES_MAX - 1, 0, -1):
                older = self._path.with_name(f"audit.log.{number}")
                if older.exists():
                    older.replace(self._path.with_name(f"audit.log.{number + 1}"))
            self._path.with_name(f"audit.log.{FILES_MAX}").unlink(missing_ok=True)
            self._path.replace(self._path.with_name("audit.log.1"))
        descriptor = os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        size = os.fstat(descriptor).st_size
        try:
            if size and os.pread(descriptor, 1, size - 1) != b"\n":
                # A power failure has cut off the last line.
                data = b"\n" + data
            if os.write(descriptor, data) != len(data):
                raise OSError(28, "No space left on device")
            os.fsync(descriptor)
        except OSError:
            # The retry writes all of these lines again.
            os.ftruncate(descriptor, size)
            raise
        finally:
            os.close(descriptor)

    def tail(self, count: int) -> AuditTail:
        """Return the last entries of the current file. Blocks."""
        if self._path is None or not self._path.exists():
            return AuditTail(self._node, [])
        kept = self._path.read_bytes().splitlines()[-max(1, min(count, TAIL_MAX)) :]
        while sum(map(len, kept)) > TAIL_BYTES_MAX:
            kept = kept[(len(kept) + 1) // 2 :]
        return parse_audit_log(self._node, kept)
