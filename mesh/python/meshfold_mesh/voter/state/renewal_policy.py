"""Why a grant is renewed, and until when.

The control log stores a `RenewalPolicy` with each renewable grant. The grants of one holder with the same
capabilities and the same renewal policy are *generations* of one permission. The voters renew the newest
generation, and revoke all of them together.
"""

from typing import Final

import msgspec

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.record_codec import Codec
from meshfold_security import Grant

__all__ = ("FOR_EVER", "RENEWABLE", "RenewalPolicy", "logged_renewal_policy", "renewal_policy_by_hash")

#: Prefix of the log keys with the renewal policy, before the hash of the grant.
RENEWABLE: Final = "standing/"


class RenewalPolicy(msgspec.Struct, frozen=True, omit_defaults=True):
    """The renewal policy of one permission."""

    #: whether the rules give the permission; otherwise it comes from an invitation
    by_rules: bool = False
    #: when the permission expires, as Unix time in milliseconds; None if it never does
    until_ms: int | None = None

    def lasts_beyond(self, at_ms: int) -> bool:
        """Return whether the permission is still valid after `at_ms`."""
        return self.until_ms is None or at_ms < self.until_ms

    def cap(self, end_ms: int) -> int:
        """Return `end_ms`, or the permission's expiry if that is earlier."""
        return end_ms if self.until_ms is None else min(end_ms, self.until_ms)

    def encode(self) -> bytes:
        """The value in the log."""
        return _POLICY.encode(self)


_POLICY: Final = Codec("control.renewal_policy", RenewalPolicy, "json")


#: The renewal policy of what an invitation gives.
FOR_EVER: Final = RenewalPolicy()


def logged_renewal_policy(log: RaftLog, grant: Grant) -> RenewalPolicy | None:
    """The renewal policy of a grant, as far as this voter has applied the log. None if it has none."""
    return renewal_policy_by_hash(log, grant.hash.hex())


def renewal_policy_by_hash(log: RaftLog, grant_hash: str) -> RenewalPolicy | None:
    """The same for the grant with a hash, in hex."""
    saved = log.state.values.get(RENEWABLE + grant_hash)
    return None if saved is None else _POLICY.decode(saved.value)
