"""Per-node rate limiting.

`RateLimiter` bounds the work that each peer can cause on this node, such as signature verifications, so that
one peer cannot starve the others.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from meshfold_core.errors import FrameRejected

__all__ = ("RateLimiter",)

#: The maximum number of tracked nodes. The least recently used one is evicted first.
NODES_MAX: Final = 16_384


class RateLimiter:
    """A token bucket for each node.

    :param burst: the capacity of a bucket, which is the most that a node can spend at once
    :param per_s: the refill rate of each bucket, in tokens per second
    """

    def __init__(self, burst: int, per_s: int) -> None:
        self._burst = burst
        self._per_s = per_s
        #: (left, at in ns)
        self._left: OrderedDict[bytes, tuple[float, int]] = OrderedDict()

    def spend(self, node: bytes, amount: int, now_ns: int) -> None:
        """Take `amount` from the bucket of a node.

        :param now_ns: the monotonic clock
        :raises FrameRejected: with reason `limit` if the bucket contains less; nothing is taken then
        """
        left, at_ns = self._left.pop(node, (float(self._burst), now_ns))
        left = min(float(self._burst), left + (now_ns - at_ns) / 1e9 * self._per_s)
        enough = left >= amount
        self._left[node] = (left - amount if enough else left, now_ns)
        if len(self._left) > NODES_MAX:
            self._left.popitem(last=False)
        if not enough:
            raise FrameRejected("limit", "the node has sent too many requests recently")
