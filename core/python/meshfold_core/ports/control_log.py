"""The protocol for the control state of a mesh: a small, linearizable, durable key-value log."""

from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import Protocol

__all__ = ("Change", "ControlLog", "LogStatus", "Versioned")


@dataclass(frozen=True, slots=True)
class Versioned:
    """A value with the log index of the entry that wrote it."""

    value: bytes
    version: int


@dataclass(frozen=True, slots=True)
class Change:
    """One committed change, in log order. `value` is None if the key was deleted."""

    index: int
    key: str
    value: bytes | None


@dataclass(frozen=True, slots=True)
class LogStatus:
    """The state of the consensus group as one node knows it."""

    group: str
    leader: str | None
    term: int
    commit: int
    voters: tuple[str, ...]
    #: the node that reports this state
    node: str = ""


class ControlLog(Protocol):
    """A linearizable key-value log that can be watched.

    It holds members, schemas, grants, revocations, key epochs and leases.
    """

    async def get(self, key: str) -> Versioned | None:
        """Return the current value, or None.

        :raises NoQuorum: if a majority cannot be reached
        """
        ...

    async def put(self, key: str, value: bytes) -> int:
        """Write a value and return its log index. When this returns, the entry is committed and on disk.

        :raises NotLeader: if this node is not the leader; the error names the leader
        :raises NoQuorum: if a majority cannot be reached
        :raises TooLarge: if key and value exceed the limit of an entry
        """
        ...

    async def delete(self, key: str) -> int:
        """Delete a key and return the log index.

        Deleting an absent key is not an error. Raises the same errors as `put`.
        """
        ...

    async def compare_and_set(self, key: str, value: bytes, version: int) -> int | None:
        """Write a value if the key has this version (0: the key is absent).

        Return the log index, or None if it has another version.

        Raises the same errors as `put`.
        """
        ...

    def watch(self, prefix: str, *, after: int = 0) -> AsyncIterator[Change]:
        """Yield every committed change of keys that begin with `prefix`, in order and without gaps.

        If older entries were compacted, the current values come first.

        :param after: begin with the first change above this log index
        """
        ...

    async def snapshot(self, prefix: str = "") -> Mapping[str, Versioned]:
        """Return all keys that begin with `prefix`, as of one log index."""
        ...

    def status(self) -> LogStatus:
        """Return the state of the group as this node knows it. Never waits."""
        ...
