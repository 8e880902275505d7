"""Verifies that the writer of a stored entry was authorized to store it.

It was if it currently owns the route and is not a rejected copy. Otherwise the voters must have counted the
entry, and none of the writer's cut-offs may cover it.
"""

import asyncio
import contextlib
from typing import Final

from msgspec import structs

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected, MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.protocol.store import StreamOffset, Writer
from meshfold_mesh.protocol.writers import DURABLE_WRITER, WriterQuery, WriterResponse
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Grant, GrantStore, Identity
from meshfold_security.capacity import MESH_MEMBERS_MAX, MESH_ROUTES_MAX
from meshfold_security.incarnations import IncarnationRegistry

__all__ = ("PENDING_S", "Writers", "record_writer")

#: Seconds between two queries about an entry that the voters have not reached.
PENDING_S: Final = 0.25
WRITERS_MAX: Final = MESH_MEMBERS_MAX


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


def _admits(known: WriterResponse, entry: StreamOffset, *, is_rejected_copy: bool) -> bool:
    # A later generation of the stream uses the same numbers, but with later times.
    is_counted = entry.seq <= known.counted.seq and entry.time_ns <= known.counted.time_ns
    return is_counted and not any(
        cut_off.covers(entry, is_rejected_copy=is_rejected_copy) for cut_off in known.cut_offs
    )


class Writers:
    """The writers that this node knows, and the cut-offs of former ones."""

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
        self._identities: BoundedDict[bytes, Identity] = BoundedDict(WRITERS_MAX)
        self._voter_identities: dict[bytes, Identity] = {}
        #: by route: a writer from a page of routes. It is verified when it is needed
        self._listed: BoundedDict[str, Writer] = BoundedDict(MESH_ROUTES_MAX)
        #: by route and writer: the last response that has admitted an entry
        self._cut_offs: BoundedDict[tuple[str, bytes], WriterResponse] = BoundedDict(WRITERS_MAX)

    def learn(self, writer: Writer) -> None:
        """Cache a writer that a voter has reported."""
        identity = record_writer(self._clock, self._directory, self._book, writer)
        self._identities[identity.tag] = identity

    def offer(self, address: str, writer: Writer) -> None:
        """Cache the writer of a route from a page of routes, so that it takes no query of its own."""
        self._listed[address] = writer

    async def authorized(
        self, address: Address, tag: bytes, incarnation: bytes, entry: StreamOffset
    ) -> Identity:
        """Return the identity of the node that an entry names as its writer.

        Waits for the voters if it needs them.

        :raises FrameRejected: with reason `role` if that node was not entitled to store it, and `incarnation`
            if that copy of it was not
        :raises GrantDenied: if this node may not read the route
        """
        while not self.is_entitled(address, tag, incarnation):
            if (listed := self._listed.pop(address.text, None)) is not None:
                self.learn(listed)
                continue
            is_rejected_copy = self._starts.is_refused(tag, incarnation)
            known = self._cut_offs.get((address.text, tag))
            if known and tag in self._identities and _admits(known, entry, is_rejected_copy=is_rejected_copy):
                break
            response = await self._try_ask(address, tag, entry)
            if self.is_entitled(address, tag, incarnation):
                break
            if response.is_pending:
                await asyncio.sleep(PENDING_S)
                continue
            known = structs.replace(response, writer=None)
            if response.writer is not None and _admits(known, entry, is_rejected_copy=is_rejected_copy):
                self._cut_offs[address.text, tag] = known
                break
            if is_rejected_copy:
                raise FrameRejected("incarnation", "an operator had rejected that copy of the node")
            raise FrameRejected("role", f"{tag.hex()} did not own {address.short} when the entry was stored")
        return self._identities[tag]

    async def voter(self, address: Address, tag: bytes) -> Identity:
        """Return the identity of a current or former voter that has stored entries. Waits for the voters.

        :raises FrameRejected: with reason `role` if the tag is not that of one
        :raises GrantDenied: if this node may not read the route
        """
        while tag not in self._voter_identities:
            response = await self._try_ask(address, tag, None)
            if response.voter:
                self._voter_identities[tag] = Identity.parse(response.voter)
            elif response.is_pending:
                await asyncio.sleep(PENDING_S)
            else:
                raise FrameRejected("role", f"{tag.hex()} signs as a voter, but was never one")
        return self._voter_identities[tag]

    async def identity(self, address: Address, tag: bytes) -> Identity | None:
        """Return the identity of a current or former writer of a route.

        It raises the errors of `VoterClient.ask`.
        """
        if tag not in self._identities and not self.owns(address, tag):
            await self._ask(address, tag, None)
        return self._identities.get(tag)

    def is_entitled(self, address: Address, tag: bytes, incarnation: bytes) -> bool:
        """Return whether `authorized` accepts all entries of a run of a node, whatever its cut-offs."""
        return not self._starts.is_refused(tag, incarnation) and self.owns(address, tag)

    def owns(self, address: Address, tag: bytes) -> bool:
        """Return whether a writer may still publish on a route, as far as this node knows."""
        if tag not in self._identities and (known := self._directory.lookup(tag)) is not None:
            self._identities[tag] = known
        return tag in self._identities and self._book.probe(tag, Action.OWN, address).allowed

    async def _ask(self, address: Address, tag: bytes, entry: StreamOffset | None) -> WriterResponse:
        response = await self._voters.ask(DURABLE_WRITER, WriterQuery(address.text, tag, entry))
        if response.writer is not None:
            self.learn(response.writer)
        return response

    async def _try_ask(self, address: Address, tag: bytes, entry: StreamOffset | None) -> WriterResponse:
        try:
            return await self._ask(address, tag, entry)
        except MeshfoldError as error:
            # A forged response says nothing about the entry.
            if error.retryable or isinstance(error, FrameRejected):
                return WriterResponse(is_pending=True)
            raise
