"""Tracks the newest policy that a node has seen, and when a voter last confirmed it.

Invariants:

- The rank of the policy (policy epoch, log index) never decreases, even across restarts, because each record
  is saved before it is applied.
- A jump of more than JUMP_MAX epochs is accepted only in response to a fresh nonce. Otherwise, a stolen
  signature on a record with a very high epoch could make the node reject all valid policies.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_security.identity import Identity
from meshfold_security.policy_record import PolicyRecord, voters_hash

__all__ = ("HEARTBEAT_MS", "JUMP_MAX", "PolicyTracker")

#: How often voters send the policy.
HEARTBEAT_MS: Final = 5_000

JUMP_MAX: Final = 2**10
_LEARNED_MAX: Final = 256
_RESTORED: Final = (
    "; if the voter was restored, restore it again with `--policy` and this node's file `policy`"
)


class PolicyTracker:
    """Stores the newest policy record. Times are ms of the monotonic clock.

    :param voters: returns the identities of the voters by tag
    :param save: writes a record to disk
    """

    def __init__(
        self, cluster: bytes, voters: Callable[[], Mapping[bytes, Identity]], save: Callable[[bytes], None]
    ) -> None:
        self._cluster = cluster
        self._voters = voters
        self._save = save
        self.record = PolicyRecord(cluster, voters_hash(voters().values()), 0, 0)
        #: (policy epoch, when this node received it)
        self._learned: deque[tuple[int, int]] = deque(maxlen=_LEARNED_MAX)
        self._heard_ms: int | None = None
        #: how often a voter has confirmed the policy in this run
        self.confirmations = 0

    @property
    def was_confirmed(self) -> bool:
        """Whether a voter has confirmed the policy in this run."""
        return self.confirmations > 0

    def restore(self, raw: bytes, now_ms: int) -> None:
        """Load the record that the last run saved. It does not count as fresh.

        Its signatures are not checked again, because the voters may have changed.

        :raises FrameRejected: if the record is damaged
        """
        record = PolicyRecord.parse(raw)
        if record.cluster != self._cluster:
            raise FrameRejected("cluster", "the policy belongs to another mesh")
        self.record = record
        self._learned.append((record.policy_epoch, now_ms))

    def accept(self, raw: bytes, now_ms: int, *, fresh: bool = False, confirms: bool = True) -> bool:
        """Verify a record and apply it if it is newer. Returns whether it replaced the current one.

        :param fresh: whether the record is the response to a nonce of this node, which allows a jump
        :param confirms: whether the record comes from a voter, so that the grace period begins again
        :raises FrameRejected: with reason `policy` if the record is older or jumps too far;
            otherwise as `PolicyRecord.parse` and `PolicyRecord.verify`
        """
        record = PolicyRecord.parse(raw)
        record.verify(self._cluster, self._voters())
        if record.rank < self.record.rank:
            raise FrameRejected(
                "policy",
                (
                    f"policy epoch {record.policy_epoch} is older than the current policy,"
                    f" epoch {self.record.policy_epoch}"
                )
                + (_RESTORED if fresh else ""),
            )
        if record.policy_epoch > self.record.policy_epoch + JUMP_MAX and not fresh:
            raise FrameRejected(
                "policy",
                (
                    f"policy epoch {record.policy_epoch} is too far above the current epoch"
                    f" {self.record.policy_epoch}"
                ),
                jump=True,
            )
        if confirms:
            self._heard_ms = now_ms
            self.confirmations += 1
        if record.rank == self.record.rank and record.head() == self.record.head():
            if not self._learned:
                self._learned.append((record.policy_epoch, now_ms))
            return False
        self._save(raw)
        self.record = record
        self._learned.append((record.policy_epoch, now_ms))
        return True

    def forget(self) -> None:
        """End the grace period, and accept a record of any rank next, because the root keys were replaced."""
        self.record = replace(self.record, policy_epoch=0, log_index=0, signatures=())
        self._learned.clear()
        self._heard_ms = None
        self._save(b"")

    def age_ms(self, now_ms: int) -> int | None:
        """Return how long ago a valid policy arrived, in ms. None if none has arrived since the start."""
        return None if self._heard_ms is None else now_ms - self._heard_ms

    def resume(self, heard_ms: int) -> None:
        """Continue the grace period of an earlier run, which last heard a voter at this time."""
        if self._heard_ms is None:
            self._heard_ms = heard_ms

    def in_grace(self, now_ms: int, limit_ms: int | None = None) -> bool:
        """Return whether a voter confirmed the policy within the grace period.

        :param limit_ms: a shorter limit to apply, if any
        """
        grace_ms = self.record.grace_ms if limit_ms is None else min(limit_ms, self.record.grace_ms)
        return self._heard_ms is not None and now_ms - self._heard_ms <= grace_ms

    def check_sender(self, policy_epoch: int, now_ms: int) -> None:
        """Check the policy epoch of a frame.

        :raises FrameRejected: with reason `policy` if that policy was replaced longer ago than
            the grace period
        """
        if policy_epoch >= self.record.policy_epoch:
            return
        for epoch, at_ms in self._learned:
            if epoch > policy_epoch:
                if now_ms - at_ms > self.record.grace_ms:
                    raise FrameRejected("policy", f"the sender still uses policy epoch {policy_epoch}")
                return
