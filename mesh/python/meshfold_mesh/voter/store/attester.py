"""Signs attestations for the entries that the ledger has accepted, and stores them in the stream.

An attestation costs about as much traffic as two entries, so the entries of a steady route share one.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Container
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_core.model.address import Address
from meshfold_mesh.member.directory import Directory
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
        self._unsigned: dict[tuple[Address, bytes], list[tuple[int, bytes]]] = {}
        self._unsigned_count = 0
        #: whether a node waits for an attestation, or a writer has a full batch
        self.is_due = False
        #: for each round that the control log may not have counted: its first entry and its last attestation
        self._rounds: deque[tuple[int, int]] = deque(maxlen=DIGESTS_MAX)
        self._last_stored_seq = 0
        #: results of `last_signed`; only nodes that were given a ticket get here
        self._signed_before: dict[tuple[Address, bytes], int] = {}

    def add(self, key: tuple[Address, bytes], entries: list[tuple[int, bytes]]) -> None:
        """Queue entries of one route and writer for `sign_all`, unless the queue is full."""
        if self._unsigned_count < UNSIGNED_MAX:
            self._unsigned.setdefault(key, []).extend(entries)
            self._unsigned_count += len(entries)
            self.is_due |= len(self._unsigned[key]) >= BATCH_ENTRIES

    @property
    def has_unsigned(self) -> bool:
        """Whether entries wait for `sign_all`."""
        return bool(self._unsigned)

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
        first_seq = min((entries[0][0] for entries in self._unsigned.values() if entries), default=0)
        for (address, tag), entries in list(self._unsigned.items()):
            while entries:
                await self._sign(address, tag, entries[:DIGESTS_MAX])
                del entries[:DIGESTS_MAX]
            del self._unsigned[address, tag]
        self._unsigned_count = 0
        if first_seq:
            self._rounds.append((first_seq, self._last_stored_seq))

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
            self._last_stored_seq, _ = await self._stream.jetstream.store(
                self._subjects.attestations(tag, address), record, 0, declared, CALL_S
            )
