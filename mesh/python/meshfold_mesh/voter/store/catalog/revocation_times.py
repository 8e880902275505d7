"""Records when grants and keys were revoked.

The policy does not contain these times, but a voter that reads the stream later must distinguish what a
writer stored before its revocation from what it stored afterwards. The leader therefore saves the time in the
control log. If it stops before doing so, the next leader saves it.
"""

import asyncio

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import NotLeader
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.voter.policy.policy_rules import ENDED_MS
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_security import GrantStore

__all__ = ("RevocationTimes",)


class RevocationTimes:
    """The revocation times on one voter, as Unix times in milliseconds.

    Nothing is saved in a mesh without durable routes.
    """

    def __init__(self, clock: HybridClock, book: GrantStore, catalog: StoreCatalog) -> None:
        self._clock = clock
        self._book = book
        self._catalog = catalog
        #: when this voter first saw each revocation of the policy
        self._seen_ms: dict[bytes, int] = {}
        self._due = asyncio.Event()

    def notice(self) -> None:
        """Date the new revocations of the policy, and save them soon."""
        now_ms = self._clock.now_ms()
        self._seen_ms = {item: self._seen_ms.get(item, now_ms) for item in self._book.policy.revoked}
        self._due.set()

    def revoked_ms(self, item: bytes) -> int | None:
        """Return when the hash of a link or a public key was revoked, or None if it was not."""
        if (saved_ms := self._catalog.revoked_ms(item)) is not None:
            return saved_ms
        if item in self._book.policy.revoked and item not in self._seen_ms:
            self.notice()
        return self._seen_ms.get(item)

    def start(self, scope: Scope) -> None:
        """Save what was noticed from now on."""
        problem = "the time of a revocation is not saved"
        scope.when("dating revocations", self._due, self.save, problem=problem, quiet=(NotLeader,))

    async def save(self) -> None:
        """If this voter leads, save the new times, and remove those that are not needed any more.

        Raises the same errors as `ControlLog.put`.
        """
        heads = self._catalog.heads()
        if not heads or self._catalog.leading_term() is None:
            return
        saved = self._catalog.dated_revocations()
        seen_ms = self._seen_ms
        for item in sorted(seen_ms.keys() - saved):
            await self._catalog.put_revoked_ms(item, seen_ms[item])
        # The policy drops a revocation `ENDED_MS` after its grant has expired. Everything that remains to be
        # counted is newer than that.
        if self._clock.now_ms() - min(head.after_ms for head in heads) < ENDED_MS // 2:
            for item in sorted(saved - self._book.policy.revoked):
                await self._catalog.remove_revoked_ms(item)
