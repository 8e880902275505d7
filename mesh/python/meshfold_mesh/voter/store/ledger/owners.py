"""Determines whether a message's writer owned its route when the message was stored.

A label proves only who wrote the message. Tickets never expire, and a server may accept a login long after
its grants have expired.
"""

from typing import Final

from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.durable.client.writers import record_writer
from meshfold_mesh.durable.entry import EntryLabel
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.voter.store.catalog.revocation_times import RevocationTimes
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_security import Grant, GrantStore, Identity
from meshfold_security.capability import matches
from meshfold_security.identity import SKEW_MS
from meshfold_security.incarnations import IncarnationRegistry

__all__ = ("OwnershipHistory",)

#: The maximum former owners whose expiry is cached.
ENDS_MAX: Final = 4096


class OwnershipHistory:
    """The owners of durable routes, for the leader of one term. Times are Unix times in milliseconds."""

    def __init__(
        self,
        clock: HybridClock,
        directory: Directory,
        book: GrantStore,
        starts: IncarnationRegistry,
        catalog: StoreCatalog,
        revocations: RevocationTimes,
    ) -> None:
        self._clock = clock
        self._directory = directory
        self._book = book
        self._starts = starts
        self._catalog = catalog
        self._revocations = revocations
        #: by route and writer: the writer's standing in the grant store, and the expiry that was computed for
        #: it
        self._ends: dict[tuple[Address, bytes], tuple[object, int]] = {}
        # A voter that was offline may lead before it has been sent the newest policy.
        policy = catalog.policy()
        if policy is not None and policy.epoch > book.policy.epoch:
            book.set_policy(policy)
        revocations.notice()

    def is_rejected_copy(self, label: EntryLabel) -> bool:
        """Whether a message is from a copy of its writer that an operator has rejected."""
        return self._starts.is_refused(label.writer, label.incarnation)

    def owns(self, address: Address, label: EntryLabel) -> bool:
        """Whether the writer of a message owns the route now, and is not a rejected copy."""
        return self._book.probe(label.writer, Action.OWN, address).allowed and not self.is_rejected_copy(
            label
        )

    def owned(self, address: Address, tag: bytes, at_ms: int) -> bool:
        """Whether a writer owns the route now, or had not lost it yet at a time."""
        book = self._book
        if book.probe(tag, Action.OWN, address).allowed:
            return True
        known = self._ends.get((address, tag))
        if known is None or known[0] != book.standing_of(tag):
            if len(self._ends) >= ENDS_MAX:
                self._ends.clear()
            end_ms = self._end_ms(address, tag)
            known = self._ends[address, tag] = (book.standing_of(tag), end_ms)
        return at_ms <= known[1] or book.decide(tag, Action.OWN, address).allowed

    def _end_ms(self, address: Address, tag: bytes) -> int:
        """Return when the writer's last grant for the route expires or expired; 0 if it has none."""
        writer = self._catalog.writer(address.text, tag)
        if writer is None:
            return 0
        # The writer may have stopped before this voter started,
        # and its grants may have been renewed since it declared the route.
        record_writer(self._clock, self._directory, self._book, writer)
        grants = [*map(Grant.parse, writer.grants), *self._catalog.grants_of(Identity.parse(writer.identity))]
        return max((self._end_of(grant) for grant in grants if _gives(grant, address)), default=0)

    def _end_of(self, grant: Grant) -> int:
        items = (item for link in grant.links for item in (link.hash, link.subject_pub, link.issuer_pub))
        revoked = [at_ms for at_ms in map(self._revocations.revoked_ms, items) if at_ms is not None]
        return min(revoked + [link.not_after_ms + SKEW_MS for link in grant.links])


def _gives(grant: Grant, address: Address) -> bool:
    return any(
        capability.actions & Action.OWN and matches(capability.pattern, address)
        for capability in grant.capabilities
    )
