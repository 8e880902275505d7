"""Verifies that the writer of a stored entry was authorized to store it.

The writer was authorized if it currently owns the route and is not a rejected copy, or if a voter's
attestation lists the entry. A voter looks up the attestation and verifies its signature, because only the
voters know who was a voter at that time.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from typing import Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected, MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.log.client.entry_reader import StreamMessage
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.protocol.store import (
    DURABLE_PROVE,
    DURABLE_STATE,
    Proof,
    ProofQuery,
    RouteState,
    RouteStateQuery,
    RouteStateResponse,
    Writer,
)
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Grant, GrantStore, Identity
from meshfold_security.incarnations import IncarnationRegistry
from meshfold_security.stored import Attestation

__all__ = ("Proofs", "attested_by", "record_writer")

#: Seconds between two queries for an attestation that is not there yet.
PENDING_S: Final = 0.25
WRITERS_MAX: Final = 16_384
ATTESTATIONS_MAX: Final = 256


def record_writer(clock: HybridClock, directory: Directory, book: GrantStore, writer: Writer) -> Identity:
    """Add the grants of a writer that the voters have recorded, and return its identity,
    which may have expired.
    """
    identity = Identity.parse(writer.identity)
    for raw in (grant for grant in writer.grants if not book.has(identity.tag, grant)):
        with contextlib.suppress(FrameRejected):
            book.add(Grant.parse(raw), clock.now_ms())
    with contextlib.suppress(FrameRejected):
        return directory.admit(writer.identity)
    return identity


def attested_by(proof: Proof) -> frozenset[bytes]:
    """Return the digests of the entries that a proof names."""
    return Attestation.parse(proof.attestation).digests if proof.result == "found" else frozenset()


class Proofs:
    """The writers that this node knows, and the last attestation that it needed of each."""

    def __init__(
        self,
        clock: HybridClock,
        directory: Directory,
        book: GrantStore,
        starts: IncarnationRegistry,
        voters: VoterClient,
    ) -> None:
        self._clock = clock
        self._directory = directory
        self._book = book
        self._starts = starts
        self._voters = voters
        self._writers: BoundedDict[bytes, Identity] = BoundedDict(WRITERS_MAX)
        self._signers: dict[bytes, Identity] = {}
        self._attestations: BoundedDict[tuple[str, bytes], Attestation] = BoundedDict(ATTESTATIONS_MAX)

    def learn(self, writer: Writer) -> None:
        """Cache a writer that a voter has reported."""
        identity = record_writer(self._clock, self._directory, self._book, writer)
        self._writers[identity.tag] = identity

    async def is_stored(self, address: Address, writer: bytes, seq: int, digest: bytes) -> bool:
        """Return whether the broker still has an entry that it has acknowledged, or the entry has expired.

        It raises the errors of `search`.
        """
        proof = await self.search(address, writer, seq, digest=digest)
        return digest in attested_by(proof) or proof.result in ("pending", "expired")

    async def search(
        self, address: Address, writer: bytes, seq: int, *, digest: bytes = b"", is_urgent: bool = False
    ) -> Proof:
        """Query the voters for the attestation of an entry.

        See `ProofQuery` for the options. It raises the errors of `VoterClient.ask`.
        """
        proof = Proof("more", after=seq)
        while proof.result == "more":
            query = ProofQuery(address.text, writer, seq, proof.after, digest, is_urgent)
            proof = await self._voters.ask(DURABLE_PROVE, query)
        if proof.writer is not None:
            self.learn(proof.writer)
        return proof

    async def state(self, address: str, timeout_s: float, gap_after: int | None = None) -> RouteState | None:
        """Query the voters once for the state of a route. Return None if they do not respond.

        :param gap_after: reports that events are missing after this entry, so that the voters check the route
        """
        with contextlib.suppress(MeshfoldError):
            return (
                await self._voters.ask_once(DURABLE_STATE, RouteStateQuery(address, gap_after), timeout_s)
            ).state
        return None

    async def losses(self, address: str, timeout_s: float) -> RouteStateResponse | None:
        """Like `state`, with the events that the stream lacks."""
        with contextlib.suppress(MeshfoldError):
            return await self._voters.ask_once(
                DURABLE_STATE, RouteStateQuery(address, losses=True), timeout_s
            )
        return None

    async def attestation(self, address: Address, writer: bytes, entry: StreamMessage) -> Attestation | None:
        """Return the attestation that names an entry, or None if there will be none. Waits for the voters.

        :raises GrantDenied: if this node may not read the route
        """
        return await self._attestation(address, writer, entry, unless_owner=False)

    async def writer(
        self, address: Address, tag: bytes, incarnation: bytes, entry: StreamMessage
    ) -> Identity:
        """Return the identity of the node that an entry names as its writer.

        Waits for the voters if it needs them.

        :raises FrameRejected: with reason `role` if that node was not entitled to store it, and `incarnation`
            if that copy of it was not
        :raises GrantDenied: if this node may not read the route
        """
        if self._starts.is_refused(tag, incarnation):
            if await self.attestation(address, tag, entry) is None:
                raise FrameRejected("incarnation", "an operator had rejected that copy of the node")
        elif not self.owns(address, tag):
            attestation = await self._attestation(address, tag, entry, unless_owner=True)
            if attestation is None and not self.owns(address, tag):
                raise FrameRejected(
                    "role", f"{tag.hex()} did not own {address.short} when the entry was stored"
                )
        return self._writers[tag]

    async def voter(self, address: Address, tag: bytes) -> Identity:
        """Return the identity of a current or former voter that has stored entries. Waits for the voters.

        :raises FrameRejected: with reason `role` if the tag is not that of one
        :raises GrantDenied: if this node may not read the route
        """
        while tag not in self._signers:
            proof = await self._try_search(address, tag, 0)
            if proof.voter:
                self._signers[tag] = Identity.parse(proof.voter)
            elif proof.result == "pending":
                await asyncio.sleep(PENDING_S)
            else:
                raise FrameRejected("role", f"{tag.hex()} signs as a voter, but was never one")
        return self._signers[tag]

    async def identity(self, address: Address, tag: bytes) -> Identity | None:
        """Return the identity of a current or former writer of a route. It raises the errors of `search`."""
        if tag not in self._writers and not self.owns(address, tag):
            await self.search(address, tag, 0)
        return self._writers.get(tag)

    def is_entitled(self, address: Address, tag: bytes, incarnation: bytes) -> bool:
        """Return whether `writer` accepts all entries of a run of a node, without an attestation."""
        return not self._starts.is_refused(tag, incarnation) and self.owns(address, tag)

    def owns(self, address: Address, tag: bytes) -> bool:
        """Return whether a writer may still publish on a route, as far as this node knows."""
        if tag not in self._writers and (known := self._directory.lookup(tag)) is not None:
            self._writers[tag] = known
        return tag in self._writers and self._book.probe(tag, Action.OWN, address).allowed

    async def _attestation(
        self, address: Address, tag: bytes, entry: StreamMessage, *, unless_owner: bool
    ) -> Attestation | None:
        digest = hashlib.sha256(entry.data).digest()
        known = self._attestations.get((address.text, tag))
        if known is not None and digest in known.digests and tag in self._writers:
            return known
        while (proof := await self._try_search(address, tag, entry.seq)).result == "pending":
            if unless_owner and self.owns(address, tag):
                return None
            await asyncio.sleep(PENDING_S)
        if proof.result != "found":
            return None
        attestation = self._attestations[address.text, tag] = Attestation.parse(proof.attestation)
        return attestation if digest in attestation.digests else None

    async def _try_search(self, address: Address, tag: bytes, seq: int) -> Proof:
        try:
            return await self.search(address, tag, seq)
        except MeshfoldError as error:
            # A forged response says nothing about the entry.
            if error.retryable or isinstance(error, FrameRejected):
                return Proof("pending")
            raise
