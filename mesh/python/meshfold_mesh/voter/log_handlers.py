"""Serves the application keys in the control log to the nodes that have a grant for them.

Application keys have the form `app/OWNER/...`. Writing one requires OWN, and reading one requires
PAYLOAD_OPEN, on the address `state.internal.OWNER.control.log.state`. Each node has both for its own name.
KEY_ADMIN on that address allows deleting keys. The mesh's own keys (members, grants, elections) can be read
with KEY_ADMIN on `>`, and can be changed only by their dedicated commands.
"""

import asyncio
import secrets
from typing import Final

import msgspec

from meshfold_consensus import Command, Op
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import QueueFull, WiringError
from meshfold_core.model.arguments import check_size
from meshfold_core.ports.control_log import Change, Versioned
from meshfold_mesh.member.budgets import Budgets
from meshfold_mesh.protocol.call import Empty
from meshfold_mesh.protocol.control_log import (
    LOG_GET,
    LOG_SNAPSHOT,
    LOG_SUBMIT,
    LOG_USAGE,
    LOG_WATCH,
    ChangePage,
    CommitResult,
    LogChange,
    LogCommand,
    LogItem,
    LogKey,
    LogUsage,
    LogValue,
    OwnerUsage,
    ReadSnapshot,
    SnapshotPage,
    WatchLog,
)
from meshfold_mesh.protocol.limits import WATCHES
from meshfold_mesh.protocol.records import VALUE_BYTES_MAX
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

__all__ = ("LogHandlers",)

#: The limits of one response.
PAGE_ITEMS_MAX: Final = 256
PAGE_BYTES_MAX: Final = 512 * 1024
#: How long a watch waits for a change.
HOLD_S_MAX: Final = 1.0
#: The maximum snapshots that are being paged through, in total and per member. A new one evicts the
#: oldest, whose reader starts over.
SNAPSHOTS_MAX: Final = 64
SNAPSHOTS_EACH_MAX: Final = 4


class _Snapshot(msgspec.Struct, frozen=True):
    member: str
    index: int
    rest: list[tuple[str, Versioned]]


class LogHandlers:
    """Serves queries about the log of this voter."""

    def __init__(self, responder: Responder, log: RaftLog, budgets: Budgets) -> None:
        self._log = log
        self._watches = budgets.shared(WATCHES)
        #: by cursor
        self._snapshots: BoundedDict[str, _Snapshot] = BoundedDict(SNAPSHOTS_MAX)
        responder.serve(LOG_GET, self.get)
        responder.serve(LOG_SUBMIT, self.submit)
        responder.serve(LOG_WATCH, self.watch)
        responder.serve(LOG_SNAPSHOT, self.snapshot)
        responder.serve(LOG_USAGE, self.usage)

    async def usage(self, sender: Identity, request: Empty) -> LogUsage:
        """Handle `log_usage`: bytes and number of the keys of each owner."""
        owners = self._log.state.usage.owners()
        return LogUsage([OwnerUsage(owner, size, keys) for owner, (size, keys) in owners.items()])

    async def get(self, sender: Identity, request: LogKey) -> LogValue:
        """Handle `log_get`: the current value of a key."""
        saved = await self._log.get(request.key)
        return LogValue(b"", 0) if saved is None else LogValue(saved.value, saved.version)

    async def submit(self, sender: Identity, request: LogCommand) -> CommitResult:
        """Handle `log_submit`: commit a change. Its id makes the query idempotent."""
        op = Op.__members__.get(request.op)
        if op is None or op is Op.PUT_MANY:
            raise WiringError(f"no operation {request.op[:60]!r}", item="op")
        key = request.key
        check_size(
            "the value", len(request.value), VALUE_BYTES_MAX, "keep only control state in the log", key
        )
        command = Command(op, key, request.value, request.version, sender.tag + request.id)
        return CommitResult(await self._log.submit(command))

    async def watch(self, sender: Identity, request: WatchLog) -> ChangePage:
        """Handle `log_watch`: return the changes after an index.

        If there are none, wait for at most `HOLD_S_MAX`.
        """
        changes, upto = self._page(request.prefix, request.after)
        if not changes and self._watches.try_charge(sender.name):
            try:
                async with asyncio.timeout(HOLD_S_MAX):
                    # A closed log returns immediately, so this would loop forever.
                    while not changes and not self._log.state.ended:
                        await self._log.state.grown(upto)
                        changes, upto = self._page(request.prefix, upto)
            except TimeoutError:
                pass
            finally:
                self._watches.release(sender.name)
        return ChangePage([LogChange(change.index, change.key, change.value) for change in changes], upto)

    def _page(self, prefix: str, after: int) -> tuple[list[Change], int]:
        changes, upto = self._log.state.changes(prefix, after, PAGE_ITEMS_MAX)
        size = 0
        for at, change in enumerate(changes):
            size += len(change.key) + len(change.value or b"")
            if size > PAGE_BYTES_MAX and at > 0:
                return changes[:at], changes[at - 1].index
        return changes, upto

    async def snapshot(self, sender: Identity, request: ReadSnapshot) -> SnapshotPage:
        """Handle `log_snapshot`: return one page. All pages of a cursor show the state at the same index."""
        prefix = request.prefix
        if request.cursor:
            known = self._snapshots.pop(request.cursor, None)
            if known is None or known.member != member_of(sender.name):
                raise QueueFull(
                    "this snapshot is not kept any more", fix="read it again", capacity=SNAPSHOTS_MAX
                )
            index = known.index
            rest = known.rest
        else:
            # The read proves that this voter still leads. Nothing is awaited between it and the status.
            rest = list((await self._log.snapshot(prefix)).items())
            index = self._log.status().commit
        page: list[LogItem] = []
        size = 0
        while rest and len(page) < PAGE_ITEMS_MAX and (not page or size < PAGE_BYTES_MAX):
            key, saved = rest[0]
            size += len(key) + len(saved.value)
            if page and size > PAGE_BYTES_MAX:
                break
            page.append(LogItem(key, saved.version, saved.value))
            del rest[0]
        return SnapshotPage(index, page, self._retain(sender, index, rest) if rest else "")

    def _retain(self, sender: Identity, index: int, rest: list[tuple[str, Versioned]]) -> str:
        own = [cursor for cursor, known in self._snapshots.items() if known.member == member_of(sender.name)]
        if len(own) >= SNAPSHOTS_EACH_MAX:
            del self._snapshots[own[0]]
        cursor = secrets.token_hex(8)
        self._snapshots[cursor] = _Snapshot(member_of(sender.name), index, rest)
        return cursor
