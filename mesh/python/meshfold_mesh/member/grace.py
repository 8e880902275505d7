"""The grace period: how long routes keep working without a voter, even if their nodes restart.

A node keeps its last key packet in the file `keys`, still encrypted for its wrapping key, together with the
time at which a voter last confirmed the policy: wall clock in ms 8 | key packet
"""

from __future__ import annotations

from typing import Final

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.this_node import ThisNode
from meshfold_security import CLOCK_MS_MAX, Keyring, PolicyTracker
from meshfold_security.policy_record import GRACE_MS_MAX, GRACE_MS_MIN

__all__ = ("SavedKeys", "check_grace")

#: How often the time is saved during one grace period. After a crash, the period ends up to one interval
#: early. Each save costs ext4 about nine blocks, which matters for the flash storage of a small sensor.
SAVES: Final = 12


def check_grace(seconds: float) -> int:
    """Return a grace period in ms.

    :raises ConfigError: if it is shorter than 15 s or longer than 30 days
    """
    if not GRACE_MS_MIN <= seconds * 1000 <= GRACE_MS_MAX:
        raise ConfigError(
            f"the grace period cannot be {seconds:g} s", fix="choose 15 s to 30 days", item="grace"
        )
    return int(seconds * 1000)


class SavedKeys:
    """The file `keys` of one node."""

    def __init__(
        self, me: ThisNode, known_voters: KnownVoters, policy: PolicyTracker, keyring: Keyring
    ) -> None:
        self._me = me
        self._known_voters = known_voters
        self._policy = policy
        self._keyring = keyring
        self._files = me.store.restart_state
        self._path = self._files.folder / "keys"
        self._packet = b""
        #: when the file was written last, by the monotonic clock
        self._saved_ms = 0

    def keep(self, packet: bytes) -> None:
        """Save a newer packet in the background."""
        self._packet = packet
        self.save()

    def confirmed(self) -> None:
        """Record that a voter confirmed the policy."""
        if self._me.clock.mono_ms() - self._saved_ms >= self._policy.record.grace_ms // SAVES:
            self.save()

    def save(self) -> None:
        """Write the file in the background."""
        clock = self._me.clock
        age_ms = self._policy.age_ms(clock.mono_ms())
        if self._files.writer is not None and age_ms is not None and self._packet:
            self._saved_ms = clock.mono_ms()
            self._files.writer.put(
                self._path, max(0, clock.now_ms() - age_ms).to_bytes(8, "big") + self._packet
            )

    def erase(self) -> None:
        """Delete the packet, because this node may no longer use it."""
        self._packet = b""
        if self._files.writer is not None:
            self._files.writer.put(self._path, b"")

    def resume(self) -> bool:
        """Use the saved keys for the rest of the grace period.

        Return whether keys were saved and time remains. If the clock was set back, the remaining time is
        unknown and is treated as zero.
        """
        policy = self._policy
        try:
            raw = self._path.read_bytes()
            age_ms = self._me.clock.now_ms() - int.from_bytes(raw[:8], "big")
            if not policy.record.signatures or not -CLOCK_MS_MAX <= age_ms < policy.record.grace_ms:
                return False
            self._keyring.install(raw[8:], self._known_voters.by_tag)
        except (OSError, FrameRejected):
            return False
        self._packet = raw[8:]
        policy.resume(self._me.clock.mono_ms() - max(0, age_ms))
        return True
