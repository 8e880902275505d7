"""Enforcement of a grant's rate limits at the receiver.

The limits are caveats (`meshfold_security.caveat`). Each grant has one token bucket for each kind of limit,
and a bucket holds at most one second's worth of tokens. A frame that exceeds any limit is rejected as a whole
and consumes no tokens.
"""

from typing import Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected
from meshfold_core.ports.access import Decision
from meshfold_security.caveat import CaveatKind

__all__ = ("GrantRateLimiter",)

BUCKETS_MAX: Final = 16_384


class GrantRateLimiter:
    """The token buckets of all grants with limits. The time is a parameter of each call."""

    def __init__(self) -> None:
        #: (grant hash, kind) -> (left, at in ns)
        self._buckets: BoundedDict[tuple[bytes, int], tuple[float, int]] = BoundedDict(BUCKETS_MAX)

    def spend(self, decision: Decision, *, events: int, size_bytes: int, now_ns: int) -> None:
        """Take `events` and `size_bytes` from the buckets of the grant that allowed the frame.

        :param now_ns: the monotonic clock
        :raises FrameRejected: with reason `limit` if a limit is exceeded; nothing is taken then
        """
        taken: list[tuple[tuple[bytes, int], tuple[float, int]]] = []
        for kind, limit in decision.limits:
            if kind == CaveatKind.OPEN_BYTES:
                if size_bytes > limit:
                    raise FrameRejected(
                        "limit", f"a frame of {size_bytes} bytes, but the grant allows at most {limit}"
                    )
                continue
            wanted = events if kind == CaveatKind.EVENTS_PER_S else size_bytes
            left, at = self._buckets.get((decision.grant, kind), (float(limit), now_ns))
            left = min(float(limit), left + (now_ns - at) / 1e9 * limit)
            if wanted > left:
                raise FrameRejected("limit", f"the grant limits {CaveatKind(kind).name} to {limit}")
            taken.append(((decision.grant, kind), (left - wanted, now_ns)))
        for key, bucket in taken:
            self._buckets[key] = bucket
