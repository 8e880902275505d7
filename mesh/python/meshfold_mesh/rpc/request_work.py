"""Charges each member for the work that its requests cause, and throttles it beyond its budget.

The work is counted from the messages, in units of roughly a microsecond of CPU time. Like a Kafka quota, the
budget first delays a member's requests. They are rejected only if the member keeps sending more.
"""

import asyncio
from typing import Final

from meshfold_core.errors import TooLarge
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.limits import REQUEST_WORK
from meshfold_security import Identity

__all__ = ("RequestWork", "work_of")

#: Each value of a request may have to be parsed and authorised, while a response only has to be encoded.
REQUEST_VALUE_WORK: Final = 4
BYTES_PER_UNIT: Final = 256
#: The requests of a member that would have to wait longer than this are dropped without being decrypted.
DELAY_S_MAX: Final = 5.0
#: A request with many parts is cut short once it has caused this delay.
EXHAUSTED_S: Final = 0.05


def work_of(document: bytes, value_work: int = REQUEST_VALUE_WORK) -> int:
    """Estimate the work for a JSON document from its size and its number of values, without parsing it."""
    return len(document) // BYTES_PER_UNIT + value_work * document.count(b",")


class RequestWork:
    """The budget `request_work` of a node. The voters and the node itself are not charged."""

    def __init__(self, me: ThisNode, trust: MeshTrust) -> None:
        self._me = me
        self._trust = trust
        self._budget = me.budgets.shared(REQUEST_WORK)

    def _is_charged(self, sender: Identity) -> bool:
        return sender.tag not in self._trust.voters_by_tag and not self._me.is_ours(sender)

    def is_flooding(self, name: str) -> bool:
        """Return whether a node's requests are to be dropped."""
        return self._budget.delay_s(name) > DELAY_S_MAX

    def is_exhausted(self, sender: Identity) -> bool:
        """Return whether the member's next request would be delayed noticeably."""
        return self._is_charged(sender) and self._budget.delay_s(sender.name) > EXHAUSTED_S

    def add(self, sender: Identity, work: int) -> None:
        """Charge for work that was not known in advance. It delays the member's next requests."""
        if self._is_charged(sender):
            self._budget.add(sender.name, work)

    async def acquire(self, sender: Identity, work: int) -> None:
        """Charge for work, and wait until the member's budget covers it.

        :raises TooLarge: if the work exceeds the whole budget
        """
        if not self._is_charged(sender):
            return
        budget = self._budget
        if not budget.allows(sender.name, work):
            raise TooLarge(
                f"the request costs {work} work units, and {sender.name} may use"
                f" {budget.limit_of(sender.name)} at once",
                fix="split it into smaller requests",
                item="request",
            )
        await self.throttle(sender, work)

    async def throttle(self, sender: Identity, work: int) -> None:
        """Like `acquire`, for work that depends on the size of the mesh, and so is never rejected."""
        self.add(sender, work)
        if delay_s := self._budget.delay_s(sender.name):
            await asyncio.sleep(delay_s)
