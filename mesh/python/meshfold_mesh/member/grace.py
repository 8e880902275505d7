"""The grace period: how long routes keep working without a voter, even if their nodes restart.

A node keeps its last complete key packet in the file `keys`, still encrypted for its wrapping key, together
with the time at which a voter last confirmed the policy: wall clock in ms 8 | key packet

The later packets, which have only the keys that have changed, follow each other in the file `key-updates`.
The period is in the signed policy and not in a node's settings, because an operator has to know how long a
revocation can take. After a restart, only the wall clock says how much of it has passed.
"""

import contextlib
from typing import Final

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.this_node import ThisNode
from meshfold_security import CLOCK_MS_MAX, Keyring, PolicyTracker
from meshfold_security.key_tree import packet_stamp, split_packets
from meshfold_security.policy_record import GRACE_MS_MAX, GRACE_MS_MIN

__all__ = ("SavedKeys", "check_grace")

#: How often the time is saved during one grace period. After a crash, the period ends up to one interval
#: early. Each save costs ext4 about nine blocks, which matters for the flash storage of a small sensor.
SAVES: Final = 12
#: The maximum number of packets in `key-updates`. At half of that, the node requests a complete packet.
UPDATES_MAX: Final = 64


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
    """The files `keys` and `key-updates` of one node."""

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
        self._updates_path = self._files.folder / "key-updates"
        self._updates: list[bytes] = []
        #: when the file was written last, by the monotonic clock
        self._saved_ms = 0

    def load_updates(self) -> None:
        """Read the updates of earlier runs, so that newer packets replace them. Blocks."""
        with contextlib.suppress(OSError):
            self._updates = split_packets(self._updates_path.read_bytes())

    def keep(self, packet: bytes) -> None:
        """Save a newer, complete packet in the background."""
        self._packet = packet
        self.save()
        # An update can overtake the response to a query.
        self._save_updates(
            [update for update in self._updates if packet_stamp(update) > packet_stamp(packet)]
        )

    def keep_update(self, packet: bytes) -> None:
        """Save a packet that has only the changed keys, in the background."""
        self._save_updates([*self._updates, packet][-UPDATES_MAX:])

    @property
    def has_many_updates(self) -> bool:
        """Whether a packet with all keys should replace the updates."""
        return len(self._updates) >= UPDATES_MAX // 2

    def _save_updates(self, updates: list[bytes]) -> None:
        if updates != self._updates and self._files.writer is not None:
            self._files.writer.put(self._updates_path, b"".join(updates))
        self._updates = updates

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
        """Delete the packets, because this node may no longer use them."""
        self._packet = b""
        self._save_updates([])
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
        except OSError, FrameRejected:
            return False
        self._packet = raw[8:]
        for update in self._updates:
            # Like a lost packet, one that cannot be used is requested when its keys are needed.
            with contextlib.suppress(FrameRejected):
                self._keyring.install(update, self._known_voters.by_tag)
        policy.resume(self._me.clock.mono_ms() - max(0, age_ms))
        return True
