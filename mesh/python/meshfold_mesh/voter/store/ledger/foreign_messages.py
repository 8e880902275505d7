"""Removes messages that no writer of a durable route was authorised to store.

Any member can store messages on any subject of the stream, because the server stores its own acknowledgement
under a reply subject. If one pattern covers a burst and no durable route, a single call removes the burst,
including the part that has not been read yet. Other messages are removed by number, many at a time.
"""

import contextlib
import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Final, TypeAlias

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import NotLeader, TransportTimeout
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.jetstream.stream import StoreStream

__all__ = ("ForeignMessages", "patterns_of")

#: The messages that are collected before they are removed, and the maximum concurrent calls.
AT_ONCE: Final = 64
#: This many messages with subjects of the same length count as a burst.
BURST_MIN: Final = 16
#: The number of tokens in a valid subject, and how many of them precede the address.
TOKENS: Final = 10
PREFIX_TOKENS: Final = 4
#: A token that may be part of a pattern. Members can also store wildcards,
#: control characters and tokens of many kilobytes.
_PLAIN: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")

_Tokens: TypeAlias = tuple[str, ...]


def _tokens(subject: str) -> _Tokens:
    """Return a short pattern that covers a subject."""
    tokens = subject.split(".", TOKENS)
    plain = tuple(token if _PLAIN.fullmatch(token) else "*" for token in tokens[:TOKENS])
    return (*plain, ">") if len(tokens) > TOKENS else plain


def patterns_of(subjects: Sequence[_Tokens], routes: Collection[str]) -> list[str]:
    """Return patterns for the bursts among subjects of one length.

    None of them covers a message of one of the routes.
    """
    if len(subjects) < BURST_MIN:
        return []
    columns = [set(column) for column in zip(*subjects, strict=True)]
    common = [min(column) if len(column) == 1 else "*" for column in columns]
    if not _covers_any(common, routes):
        return [".".join(common)]
    differing = [place for place, column in enumerate(columns) if len(column) > 1]
    if not differing:
        return []
    # Perhaps several bursts are mixed.
    place = min(differing, key=lambda place: len(columns[place]))
    groups = ([tokens for tokens in subjects if tokens[place] == token] for token in sorted(columns[place]))
    return [pattern for group in groups for pattern in patterns_of(group, routes)]


def _covers_any(pattern: Sequence[str], routes: Collection[str]) -> bool:
    if len(pattern) != TOKENS:
        return False
    address = re.compile(r"\.".join("[^.]+" if token == "*" else token for token in pattern[PREFIX_TOKENS:]))
    return any(map(address.fullmatch, routes))


class ForeignMessages:
    """The foreign messages that the leader of one term has found in one stream."""

    def __init__(
        self,
        *,
        node_name: str,
        audit: AuditLog,
        refusals: Refusals,
        catalog: StoreCatalog,
        stream: StoreStream,
        name: str,
        term: int,
    ) -> None:
        self._node_name = node_name
        self._audit = audit
        self._refusals = refusals
        self._catalog = catalog
        self._stream = stream
        self._name = name
        self._term = term
        #: subjects by message number
        self._waiting: dict[int, _Tokens] = {}

    @property
    def is_due(self) -> bool:
        """Whether enough messages wait to remove them now."""
        return len(self._waiting) >= AT_ONCE

    def add(self, seq: int, subject: str) -> None:
        """Count a message as rejected, and remember to remove it.

        The subject is empty if it could not be read.
        """
        self._refusals.reject("header", "a foreign message in the stream")
        self.discard(seq, subject)

    def discard(self, seq: int, subject: str) -> None:
        """Remember to remove a message, without counting it."""
        self._waiting[seq] = _tokens(subject)

    async def remove(self, routes: Collection[str]) -> None:
        """Remove the messages that wait.

        No route may be declared meanwhile. Raises the same errors as `StoreStream` and `StoreCatalog.lead`.
        """
        by_length: defaultdict[int, list[_Tokens]] = defaultdict(list)
        for tokens in self._waiting.values():
            if len(tokens) >= PREFIX_TOKENS:
                by_length[len(tokens)].append(tokens)
        for burst in by_length.values():
            for pattern in patterns_of(burst, routes):
                # A slow purge must not be repeated without end, and the next step does not depend on it.
                with contextlib.suppress(TransportTimeout):
                    await self._purge(pattern)
        # Also after a purge: the server stores subjects that no pattern matches,
        # such as those that end in `>`.
        while numbers := list(self._waiting)[:AT_ONCE]:
            await all_of(self._stream.delete(self._name, seq) for seq in numbers)
            for seq in numbers:
                del self._waiting[seq]

    async def _purge(self, pattern: str) -> None:
        # In this order: a route that another leader declares has no message before `end`.
        end = (await self._stream.info(self._name)).state.last_seq + 1
        if await self._catalog.lead() != self._term:
            raise NotLeader("another voter has led in the meantime")
        removed = await self._stream.purge(self._name, pattern, end)
        if removed:
            self._audit.record(
                self._node_name, "store", pattern, False, "foreign messages were removed", count=removed
            )
