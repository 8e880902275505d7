"""Charges the time that a node waits for lazy payloads to their producers.

A consumer handles its events in order, so a slow producer would delay all others. A chunk that arrives about
as fast as an ordinary event of its size costs nothing, so a backlog on a good network is never over the
budget. Waits that overlap count once.
"""

from collections.abc import Callable
from typing import Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.budget import PARTIES_MAX, Budget
from meshfold_core.model.address import unescape_token
from meshfold_core.payloads.chunks import CHUNK_BYTES
from meshfold_core.payloads.location import PayloadLocation
from meshfold_mesh.member.directory import Directory

__all__ = ("PayloadWaits",)

#: A fetch is not charged for this many seconds, and for the time of its bytes at this rate.
FREE_S: Final = 0.05
FREE_BYTES_PER_S: Final = 1024 * 1024
#: A producer with fewer milliseconds left is not asked.
LEFT_MS_MIN: Final = 250


class PayloadWaits:
    """The waits of one node. Call it in the node's event loop.

    :param now_s: the clock of that loop
    """

    def __init__(self, budget: Budget, directory: Directory, now_s: Callable[[], float]) -> None:
        self._budget = budget
        self._directory = directory
        self._now_s = now_s
        #: by party: when its last charged wait has ended
        self._charged_until_s: BoundedDict[str, float] = BoundedDict(PARTIES_MAX)

    def party_of(self, location: PayloadLocation) -> str:
        """Return who is charged for a payload.

        A writer can invent producer ids, so those that are not members share the budget of the route's owner.
        """
        address = location.route.addr
        if address.site is not None:
            return f"@{address.site}"
        member = self._directory.lookup(location.producer)
        return unescape_token(address.owner) if member is None else member.name

    def allowed_s(self, party: str) -> float:
        """Return how long to wait for a chunk. With 0, `status` names the party as over its budget."""
        budget = self._budget
        used_ms = budget.used(party)
        if not budget.allows(party, used_ms + LEFT_MS_MIN):
            return 0.0
        return (budget.limit_of(party) - used_ms) / 1000 + _free_s(CHUNK_BYTES)

    def charge(self, party: str, since_s: float, size_bytes: int) -> None:
        """Charge a wait that ends now.

        :param size_bytes: of the chunk, or 0 if it has not arrived
        """
        now_s = self._now_s()
        free_until_s = since_s + _free_s(size_bytes)
        waited_s = now_s - max(free_until_s, self._charged_until_s.get(party) or free_until_s)
        if waited_s > 0:
            self._charged_until_s[party] = now_s
            self._budget.add(party, round(waited_s * 1000))
            # This reports a party that the wait has put over its budget.
            self.allowed_s(party)

    def excess_text(self, party: str) -> str:
        """Return why a party that is over its budget is not asked."""
        return str(self._budget.error(party))


def _free_s(size_bytes: int) -> float:
    return FREE_S + size_bytes / FREE_BYTES_PER_S
