"""Signs attestations for the entries that the ledger has accepted, and stores them in the stream.

An attestation costs about as much traffic as two entries, so the entries of a steady route share one.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Collection, Container
from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import FrameRejected
from meshfold_core.model.address import Address
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import DeclareResponse
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.voter.store.store_catalog import StoreCatalog, StreamHead
from meshfold_mesh.voter.store.stream import CALL_S, StoreStream
from meshfold_security import Identity, tag_of
from meshfold_security.stored import DIGESTS_MAX, Attestation

__all__ = ("Attester",)

#: Entries that may wait for their attestation. Further ones get none, so their writers store them again.
UNSIGNED_MAX: Final = 256 * DIGESTS_MAX
#: This many entries of one writer are worth an attestation.
BATCH_ENTRIES: Final = 64
#: Routes whose attestations are stored at once.
AT_ONCE: Final = 64


class Attester:
    """The attestations of one ledger.

    :param routes: the addresses of the ledger's routes, as they change
    :param declared: returns what a writer needs to store messages of a route
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        directory: Directory,
        subjects: Subjects,
        catalog: StoreCatalog,
        stream: StoreStream,
        head: StreamHead,
        routes: Container[str],
        declared: Callable[[str, bytes], DeclareResponse],
    ) -> None:
        self._me = me
        self._directory = directory
        self._subjects = subjects
        self._catalog = catalog
        self._stream = stream
        self._head = head
        self._routes = routes
        self._declared = declared
        #: the tags of the voters that have signed attestations
        self.signers = set(map(tag_of, catalog.signers()))
        #: numbers and digests of entries, by route and writer
        self._unsigned: dict[tuple[str, bytes], list[tuple[int, bytes]]] = {}
        self._unsigned_count = 0
        #: those of them that have a full batch
        self._full: dict[tuple[str, bytes], None] = {}
        #: whether a node waits for an attestation
        self.is_due = False
        #: for each round that the control log may not have counted: its first entry and its last attestation
        self._rounds: deque[tuple[int, int]] = deque(maxlen=DIGESTS_MAX)
        #: the number and digest of the last attestation
        self.last_stored = head.attestation
        #: results of `last_signed`; only nodes that were given a ticket get here
        self._signed_before: dict[tuple[Address, bytes], int] = {}

    def add(self, address: str, writer: bytes, seq: int, digest: bytes) -> None:
        """Queue an entry for its attestation, unless the queue is full."""
        if self._unsigned_count < UNSIGNED_MAX:
            entries = self._unsigned.setdefault((address, writer), [])
            entries.append((seq, digest))
            self._unsigned_count += 1
            if len(entries) == BATCH_ENTRIES:
                self._full[address, writer] = None

    @property
    def has_unsigned(self) -> bool:
        """Whether entries wait for `sign_all`."""
        return bool(self._unsigned)

    @property
    def unsigned_writers(self) -> int:
        """How many writers wait for an attestation. Each counts once for each of its routes."""
        return len(self._unsigned)

    def attested_seq(self, saved_seq: int) -> int:
        """Return up to which entry all attestations are among the messages up to `saved_seq`."""
        while self._rounds and self._rounds[0][1] <= saved_seq:
            self._rounds.popleft()
        return min(saved_seq, self._rounds[0][0] - 1) if self._rounds else saved_seq

    async def sign_all(self) -> None:
        """Store attestations for all queued entries.

        Raises the same errors as `StoreStream`, in which case the remaining entries stay queued.
        """
        self.is_due = False
        await self._sign_writers(self._unsigned)

    async def sign_full_batches(self) -> None:
        """Like `sign_all`, for the writers that have a full batch; for all if the queue is half full."""
        await self._sign_writers(self._unsigned if 2 * self._unsigned_count >= UNSIGNED_MAX else self._full)

    async def _sign_writers(self, keys: Collection[tuple[str, bytes]]) -> None:
        if not keys:
            return
        first_seq = min(self._unsigned[key][0][0] for key in keys)
        by_route: dict[str, list[bytes]] = {}
        for address, tag in keys:
            by_route.setdefault(address, []).append(tag)
        routes = list(by_route.items())
        try:
            for start in range(0, len(routes), AT_ONCE):
                await all_of(self._sign_route(*route) for route in routes[start : start + AT_ONCE])
        finally:
            while self._rounds and self._rounds[-1][0] >= first_seq:
                self._rounds.pop()
            self._rounds.append((first_seq, self.last_stored[0]))

    async def _sign_route(self, address: str, tags: list[bytes]) -> None:
        """Store one attestation at a time, because one that is overtaken on its route counts as a copy."""
        parsed = parse_address(address)
        for tag in tags:
            entries = self._unsigned[address, tag]
            while some := entries[:DIGESTS_MAX]:
                await self._sign(parsed, tag, some)
                del entries[: len(some)]
                self._unsigned_count -= len(some)
            del self._unsigned[address, tag]
            self._full.pop((address, tag), None)

    async def last_signed(self, key: tuple[Address, bytes]) -> int:
        """Return the last entry of a writer that an attestation names, or 0.

        Voters that were restored from a backup do not know the grants under which their
        predecessors accepted it.
        """
        if key not in self._signed_before:
            address, tag = key
            subject = self._subjects.attestations(tag, address)
            message = await self._stream.message(self._head.stream, last_by_subj=subject)
            self._signed_before[key] = 0
            if message is not None:
                with contextlib.suppress(FrameRejected):
                    attestation = Attestation.parse(message.data)
                    producer = attestation.producer_pub
                    attestation.verify(self._me.context.cluster, address, producer, self._catalog.signers())
                    if tag_of(producer) == tag and attestation.last_seq < message.seq:
                        self._signed_before[key] = attestation.last_seq
        return self._signed_before[key]

    async def _sign(self, address: Address, tag: bytes, entries: list[tuple[int, bytes]]) -> None:
        me = self._me
        writer = self._catalog.writer(address.text, tag)
        if writer is not None and address.text in self._routes:
            node_pub = (self._directory.lookup(tag) or Identity.parse(writer.identity)).node_pub
            record = Attestation.sign(me.keys, me.context.cluster, address, node_pub, entries)
            declared = self._declared(address.text, me.identity.tag)
            stored = await self._stream.jetstream.store(
                self._subjects.attestations(tag, address), record, 0, declared, CALL_S
            )
            self.last_stored = max(self.last_stored, stored)
