"""A node's audit log: who requested what, whether it was allowed, why, and under which grant.

Identical entries between two writes are merged into one entry with a `count`. Nothing else is merged. A
thread writes the entries every `WRITE_S` and once more at shutdown, each time followed by a signed head.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter, OrderedDict
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.logs import get_logger
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.protocol.replicas import member_of
from meshfold_security import AuditChain, AuditReport, NodeKeys, read_audit

__all__ = ("AuditLog",)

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

_log = get_logger("meshfold.mesh")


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


def _party(who: str) -> str:
    """Return the party that a principal's entries count against.

    A member and its replicas are one party, and so are all remote sites, because whoever controls one such
    name can create more.
    """
    return "@" if who.startswith("@") else member_of(who)


class AuditLog:
    """The log of one node. It writes nothing until it is opened."""

    def __init__(self, keys: NodeKeys, clock: HybridClock) -> None:
        self._keys = keys
        self._clock = clock
        self._path: Path | None = None
        self._chain = AuditChain()
        self._pending: OrderedDict[_Entry, _Noted] = OrderedDict()
        #: pending entries of each party
        self._entries: Counter[str] = Counter()
        #: the number of entries beyond the limits, by principal
        self._overflow: Counter[str] = Counter()
        self._writing = asyncio.Lock()

    def open(self, folder: Path) -> None:
        """Continue the log in `folder`.

        A log that fails verification is renamed, and the first entry of the new log records that.
        """
        self._path = folder / "audit.log"
        if not self._path.exists():
            return
        report = self._read_whole()
        if report.broken:
            self._path.rename(self._path.with_name(f"audit.broken-{self._clock.now_ms()}"))
            self._chain = AuditChain()
            self.record(
                "", "audit", "", False, f"the log of earlier runs fails verification: {report.broken}"
            )
        else:
            self._chain = AuditChain(report.seq, report.prev)

    def _read_whole(self) -> AuditReport:
        assert self._path is not None
        first = not self._path.with_name("audit.log.1").exists()
        lines = [line for line in self._path.read_bytes().split(b"\n") if line]
        return read_audit(lines, self._keys.node_pub, first=first)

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
        self._pending[entry] = _Noted(known.first_ms, known.count + count)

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
        """Write the pending entries with a signed head. They are on disk on return.

        :raises OSError: if they cannot be written; they stay pending
        """
        # A cancelled caller must not let the next write start before this one has finished.
        await uninterrupted(self._write())

    async def _write(self) -> None:
        async with self._writing:
            for who, count in self._overflow.items():
                text = f"more than {PENDING_EACH_MAX} distinct entries in {WRITE_S:.0f} s"
                self._pending[_Entry(who, "many", "", False, text, "")] = _Noted(self._clock.now_ms(), count)
            self._overflow.clear()
            noted = self._pending
            self._pending = OrderedDict()
            self._entries.clear()
            if not noted or self._path is None:
                return
            seq = self._chain.seq
            prev = self._chain.prev
            try:
                await asyncio.to_thread(self._append, self._signed(noted))
            except OSError:
                self._chain = AuditChain(seq, prev)
                self._put_back(noted)
                raise

    def _signed(self, noted: OrderedDict[_Entry, _Noted]) -> bytes:
        """The entries as lines, with a signed head."""
        lines = [
            self._chain.entry(note.first_ms, **entry._asdict(), count=note.count)
            for entry, note in noted.items()
        ]
        head = self._chain.head(self._keys, self._clock.now_ms())
        assert head is not None
        return b"\n".join((*lines, head)) + b"\n"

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
                noted[entry] = _Noted(known.first_ms, known.count + earlier.count)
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
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        size = os.fstat(descriptor).st_size
        try:
            if os.write(descriptor, data) != len(data):
                raise OSError(28, "No space left on device")
            os.fsync(descriptor)
        except OSError:
            # A partially written line would break the hash chain.
            os.ftruncate(descriptor, size)
            raise
        finally:
            os.close(descriptor)

    def tail(self, count: int) -> tuple[list[str], bool, str]:
        """Return the last lines, whether they start at the log's beginning, and any verification error."""
        if self._path is None or not self._path.exists():
            return [], True, ""
        report = self._read_whole()
        lines = [line.decode() for line in self._path.read_bytes().split(b"\n") if line]
        kept = lines[-max(1, min(count, TAIL_MAX)) :]
        while kept and sum(map(len, kept)) > TAIL_BYTES_MAX:
            kept = kept[len(kept) // 2 :]
        first = len(kept) == len(lines) and not self._path.with_name("audit.log.1").exists()
        return kept, first, report.broken
