"""Deletes the JetStream consumers of nodes that may no longer read their routes.

It also deletes those that wait for a route which the rules have since assigned to another stream. Their
readers then request new ones.

It compares the broker's consumers with the grants and has no state of its own, so a new leader also finds
what the last one missed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.registry import Action
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.enrolment.link_grants import carries
from meshfold_mesh.voter.state.credential_renewal import is_revoked, logged_grants
from meshfold_mesh.voter.state.member_registry import PREFIX as MEMBERS
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.monitor.streams import StoreStreams
from meshfold_security import Grant, GrantStore, Identity
from meshfold_security.capability import pattern_covers
from meshfold_security.identity import SKEW_MS

__all__ = ("ConsumerCheck",)


#: The seconds between periodic checks. They catch a consumer that another voter created just as its grant
#: ended.
CHECK_S: Final = 60.0


class ConsumerCheck:
    """Checks the consumers on the leader: after an election or a revocation, on request, and periodically."""

    def __init__(
        self, clock: HybridClock, book: GrantStore, log: RaftLog, catalog: StoreCatalog, streams: StoreStreams
    ) -> None:
        self._clock = clock
        self._book = book
        self._log = log
        self._catalog = catalog
        self._streams = streams
        #: term, policy epoch and streams of the last check
        self._checked: object = None
        #: when the next check is due, by the clock of the event loop
        self._due_at = 0.0

    def soon(self) -> None:
        """Schedule a check."""
        self._due_at = 0.0

    async def run_if_due(self) -> None:
        """Check the consumers if that is due.

        Call it periodically. Raises the same errors as the control log and of `JetStream.request`.
        """
        term = self._catalog.leading_term()
        if term is None or not self._catalog.heads():
            return
        state = term, self._book.policy.epoch, self._catalog.streams
        if state == self._checked and asyncio.get_running_loop().time() < self._due_at:
            return
        self._checked = state
        self._due_at = asyncio.get_running_loop().time() + CHECK_S
        try:
            await self._check()
        except MeshfoldError:
            self._due_at = 0.0
            raise

    async def _check(self) -> None:
        await self._catalog.lead()
        await _try_all(self._check_stream, [own.stream for own in self._streams.in_use()])

    async def _check_stream(self, stream: StoreStream) -> None:
        if (name := await stream.find()) is not None:
            await _try_all(partial(self._check_consumer, stream, name), sorted(await stream.consumers(name)))

    async def _check_consumer(self, stream: StoreStream, name: str, consumer: str) -> None:
        reader = stream.reader_of(consumer)
        rules = self._catalog.streams
        if reader is None or (not rules.patterns and ">" in _readable(self._book.grants_of(reader))):
            return
        subjects = await stream.consumer_subjects(name, consumer)
        # The address follows mesh, class and hash slot.
        addresses = sorted({subject.split(".", 4)[-1] for subject in subjects})
        has_moved = any(
            rules.of_matches(address) != {stream.alias} for address in addresses if address != ">"
        )
        if not has_moved and _may_follow(self._book.grants_of(reader), addresses):
            return
        # A voter that has just started does not have the log's grants in its grant store yet.
        if has_moved or not _may_follow(self._valid_in_log(reader), addresses):
            await stream.delete_consumer(name, consumer)

    def _valid_in_log(self, reader: bytes) -> list[Grant]:
        member = self._log.state.values.get(MEMBERS + reader.hex())
        if member is None:
            return []
        now_ms = self._clock.now_ms()
        return [
            grant
            for grant in logged_grants(self._log, Identity.parse(member.value).node_pub)
            if now_ms <= grant.not_after_ms + SKEW_MS and not is_revoked(grant, self._book.policy.revoked)
        ]


async def _try_all[T](check: Callable[[T], Awaitable[None]], items: list[T]) -> None:
    """Raise an error only at the end, so that an offline server does not prevent the other checks."""
    failure = None
    for item in items:
        try:
            await check(item)
        except MeshfoldError as error:
            failure = error
    if failure is not None:
        raise failure


def _readable(grants: list[Grant]) -> set[str]:
    """The patterns of the routes that the holder of these grants owns or may read."""
    return {
        capability.pattern
        for grant in grants
        for capability in grant.capabilities
        if capability.actions & (Action.OWN | Action.META_READ)
    }


def _may_follow(grants: list[Grant], addresses: list[str]) -> bool:
    """Whether the holder of these grants owns, may read, or carries to another site each of the routes."""
    patterns = _readable(grants)
    return all(
        any(pattern_covers(pattern, address) for pattern in patterns) or carries(grants, address)
        for address in addresses
    )
