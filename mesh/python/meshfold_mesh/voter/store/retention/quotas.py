"""Store quotas: how many bytes each node may use. Nodes are identified by name.

A node is *charged* for what it has in the store. Its *quota* is half of the space that the other nodes leave
free, or the `store` of its role. A node without a role has a small share. An operator can *fix* a quota
instead, which reserves that space for the node.

The broker accepts an entry before any voter sees it. A writer therefore stops by itself at its quota, and
stores at most its *credit* beyond what the voters have counted. A node that keeps writing uses up its
*overdraft*, after which its messages are removed.

Invariant: the overdraft is larger than the credit, so a node that follows the protocol never loses messages.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from meshfold_core.budget import fair_share
from meshfold_mesh.protocol.store import CREDIT_BYTES

__all__ = ("Charges", "Quotas")

#: The credit is this fraction of the capacity.
CREDIT_PARTS: Final = 32
#: The capacity that is assumed until it is measured.
UNMEASURED_BYTES: Final = CREDIT_PARTS * CREDIT_BYTES


class Charges:
    """What the nodes have in one stream, by one ledger.

    :param on_empty: called with a node that has nothing left there
    """

    def __init__(self, on_empty: Callable[[str], None]) -> None:
        self._on_empty = on_empty
        #: the limit that an operator has set on the stream; 0 if there is none
        self.limit_bytes = 0
        self.used: Counter[str] = Counter()
        self.total_bytes = 0

    def charge(self, node: str, size_bytes: int) -> None:
        """Charge a node for a message."""
        self.used[node] += size_bytes
        self.total_bytes += size_bytes

    def refund(self, sizes: Mapping[str, int]) -> None:
        """Refund the bytes of removed messages to their nodes."""
        for node, size_bytes in sizes.items():
            self.charge(node, -size_bytes)
            if not self.used[node]:
                del self.used[node]
                self._on_empty(node)


class Quotas:
    """The quotas of a store. Its streams share them, because they share the disks of the servers.

    :param by_rules: as `RulesLog.store_limit_bytes`
    """

    def __init__(self, by_rules: Callable[[str, int], tuple[int, bool]]) -> None:
        self._by_rules = by_rules
        #: what the server can hold; 0 if that is not known
        self.measured_bytes = 0
        #: the fixed quotas by node
        self.fixed: dict[str, int] = {}
        #: by alias: the charges of its newest ledger
        self.streams: dict[str, Charges] = {}
        self._overdrawn: Counter[str] = Counter()
        self._near_quota: set[str] = set()

    def open(self, alias: str, measured_bytes: int, fixed: dict[str, int]) -> Charges:
        """Return empty charges for a new ledger of a stream, and take the settings of the control log."""
        self.measured_bytes = measured_bytes
        self.fixed = fixed
        # The ledger may count messages again.
        self._overdrawn.clear()
        self.streams[alias] = Charges(self._forget)
        return self.streams[alias]

    def _forget(self, node: str) -> None:
        if not self.used_bytes(node):
            del self._overdrawn[node]

    @property
    def used(self) -> Counter[str]:
        """A copy of `used_bytes` for all nodes."""
        return sum((charges.used for charges in self.streams.values()), Counter[str]())

    def used_bytes(self, node: str) -> int:
        """What a node has in the store."""
        # `admit` runs for each entry, and generator expressions would take most of its time.
        used_bytes = 0
        for charges in self.streams.values():
            used_bytes += charges.used.get(node, 0)
        return used_bytes

    @property
    def stream_limit_bytes(self) -> int:
        """The lowest limit of any stream, so that no node can fill one; 0 if none has a limit."""
        lowest_bytes = 0
        for own in self.streams.values():
            if own.limit_bytes:
                lowest_bytes = min(lowest_bytes or own.limit_bytes, own.limit_bytes)
        return lowest_bytes

    @property
    def capacity_bytes(self) -> int:
        """What the store can hold."""
        return self.stream_limit_bytes or self.measured_bytes or UNMEASURED_BYTES

    @property
    def pool_bytes(self) -> int:
        """The space for all quotas.

        The rest is for overdrafts, and for foreign messages until they are removed.
        """
        return self.capacity_bytes * 7 // 8

    @property
    def credit_bytes(self) -> int:
        """What a node may store beyond the last message that was counted."""
        return self.capacity_bytes // CREDIT_PARTS

    def limit_bytes(self, node: str) -> int:
        """The quota of a node, as it is now."""
        if node in self.fixed:
            return self.fixed[node]
        pool_bytes = self.pool_bytes
        limit_bytes, is_stated = self._by_rules(node, pool_bytes)
        for name, size_bytes in self.fixed.items():
            pool_bytes -= max(0, size_bytes - self.used_bytes(name))
        others_bytes = 0
        for own in self.streams.values():
            others_bytes += own.total_bytes - own.used.get(node, 0)
        return min(
            limit_bytes,
            max(0, pool_bytes - others_bytes) if is_stated else fair_share(pool_bytes, others_bytes),
        )

    def nodes_near_quota(self) -> set[str]:
        """Return the nodes that have written beyond half of their quota, and still use that much."""
        self._near_quota = {
            node for node in self._near_quota if 2 * self.used_bytes(node) > self.limit_bytes(node)
        }
        return set(self._near_quota)

    def admit(self, node: str, size_bytes: int) -> bool:
        """Return whether a node's next message is accepted.

        Beyond the node's quota, the message is charged to its overdraft.
        """
        needed_bytes = self.used_bytes(node) + size_bytes
        limit_bytes = self.limit_bytes(node)
        if 2 * needed_bytes > limit_bytes:
            self._near_quota.add(node)
        if needed_bytes <= limit_bytes:
            self._overdrawn.pop(node, None)
            return True
        if self._overdrawn[node] + size_bytes > 2 * self.credit_bytes + CREDIT_BYTES:
            return False
        self._overdrawn[node] += size_bytes
        return True
