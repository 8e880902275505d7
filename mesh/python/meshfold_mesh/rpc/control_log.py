"""Access to the control log from any node, through queries to the voters.

Reads are linearizable, because the responding voter proves that it is the leader. Each change has an id, so
retrying it after a lost response does not apply it twice.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from typing import Any, Final

from meshfold_consensus import Op
from meshfold_core.errors import (
    NoQuorum,
    NotLeader,
    QueueFull,
    TransportClosed,
    TransportTimeout,
)
from meshfold_core.model.arguments import check_size
from meshfold_core.ports.control_log import Change, LogStatus, Versioned
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.control_log import (
    LOG_GET,
    LOG_SNAPSHOT,
    LOG_SUBMIT,
    LOG_WATCH,
    LogCommand,
    LogKey,
    ReadSnapshot,
    WatchLog,
)
from meshfold_mesh.protocol.records import VALUE_BYTES_MAX
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("NodeLog",)

#: The seconds for which a request is retried.
CALL_S: Final = 10.0
PAUSE_S: Final = 0.05
#: The backoff in seconds before a watch retries after the voters did not respond.
RETRY_S: Final = 0.25
#: How often a snapshot is started again because the voter dropped its pages.
SNAPSHOT_ATTEMPTS_MAX: Final = 8
#: Transient errors: a voter is offline, or the voters are holding an election.
TRANSIENT: Final = (TransportTimeout, TransportClosed, NotLeader)


class NodeLog:
    """A replicated, linearizable key-value store for small control state: the mesh's control log.

    The methods that query the voters return a `Reply`: await it, or call its `result()`.

    Application keys have the form `app/OWNER/...`. A node may write the keys under its own name, and those of
    another owner if its role `publishes` `OWNER/>`.
    """

    def __init__(
        self,
        voters: Callable[[], VoterClient],
        status: Callable[[], LogStatus],
        run: Callable[[Coroutine[Any, Any, Any]], Reply[Any]],
    ) -> None:
        self._voters = voters
        self._status = status
        self._run = run

    def get(self, key: str) -> Reply[Versioned | None]:
        """Return the current value of a key with its version, or None if the key does not exist.

        :raises GrantDenied: if this node may not read the key
        :raises TransportTimeout, NoQuorum: if the voters do not respond
        """
        return self._run(self._get(key))

    def put(self, key: str, value: bytes) -> Reply[int]:
        """Write a value, and return the log index of the change, which is committed and fsynced on return.

        After `TransportTimeout` or `NoQuorum` it is unknown whether the change was applied. It is never
        applied twice.

        :raises GrantDenied: if this node may not write the key
        :raises NoQuorum: if the change could not be stored
        :raises TooLarge: if the value exceeds 512 KiB, or the state is full; nothing was written
        :raises TransportTimeout, NoQuorum: if the voters do not respond
        :raises WiringError: if the key does not belong to an application
        """
        return self._run(self._submit(Op.PUT, key, value))

    def delete(self, key: str) -> Reply[int]:
        """Delete a key, and return the log index of the change.

        Deleting a missing key is not an error. Raises the same errors as `put`.
        """
        return self._run(self._submit(Op.DELETE, key))

    def compare_and_set(self, key: str, value: bytes, version: int) -> Reply[int | None]:
        """Write a value only if the key's current version is `version`, where 0 means that it is absent.

        Return the log index of the change, or None if the version differs. Raises the same errors as `put`.
        """
        return self._run(self._submit(Op.COMPARE_AND_SET, key, value, version))

    def snapshot(self, prefix: str) -> Reply[Mapping[str, Versioned]]:
        """Return the keys that begin with `prefix`, with their values as of one log index.

        :raises GrantDenied: if this node may not read those keys
        :raises TransportTimeout, NoQuorum: if the voters do not respond
        """
        return self._run(self._snapshot(prefix))

    async def watch(self, prefix: str, *, after: int = 0) -> AsyncIterator[Change]:
        """Yield the committed changes after index `after` to keys with `prefix`, in order and without gaps.

        The watch resumes after an outage of the voters. If they no longer have the oldest changes, it yields
        the current values first.

        :raises GrantDenied: if this node may not read those keys
        """
        while True:
            try:
                answer = await self._voters().ask_once(LOG_WATCH, WatchLog(prefix, after))
            except (*TRANSIENT, NoQuorum):
                await asyncio.sleep(RETRY_S)
                continue
            for change in answer.changes:
                yield Change(change.index, change.key, change.value)
            after = max(after, answer.upto)
            if not answer.changes:
                await asyncio.sleep(PAUSE_S)

    def status(self) -> LogStatus:
        """Return the last known state of the voters' Raft group, without waiting.

        :raises WiringError: if the node is not connected
        """
        return self._status()

    async def _ask[RequestT, ResponseT](
        self, call: Call[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        """Retry until a voter responds, for at most `CALL_S`.

        :raises TransportTimeout: if the only voter did not respond
        :raises NoQuorum: if no majority of several voters responded
        :raises MeshfoldError: the error that the voter responded with
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CALL_S
        while True:
            try:
                return await self._voters().ask(call, request)
            except TRANSIENT:
                if loop.time() + PAUSE_S >= deadline:
                    raise
            await asyncio.sleep(PAUSE_S)

    async def _get(self, key: str) -> Versioned | None:
        saved = await self._ask(LOG_GET, LogKey(key))
        return Versioned(saved.value, saved.version) if saved.version else None

    async def _submit(self, op: Op, key: str, value: bytes = b"", version: int = 0) -> int | None:
        check_size("the value", len(value), VALUE_BYTES_MAX, "keep only control state in the log", key)
        command = LogCommand(op.name, key, secrets.token_bytes(8), value, version)
        return (await self._ask(LOG_SUBMIT, command)).index

    async def _snapshot(self, prefix: str) -> Mapping[str, Versioned]:
        for _ in range(SNAPSHOT_ATTEMPTS_MAX):
            items: dict[str, Versioned] = {}
            cursor = ""
            try:
                while True:
                    page = await self._ask(LOG_SNAPSHOT, ReadSnapshot(prefix, cursor))
                    items |= {item.key: Versioned(item.value, item.version) for item in page.items}
                    cursor = page.cursor
                    if not cursor:
                        return items
            except QueueFull:
                continue
        raise NoQuorum("the voters change too often to read a snapshot", fix="try again", group="control")
