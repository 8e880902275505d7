"""Detects the messages that an MQTT broker has dropped, by the packet identifiers that it has skipped.

MQTT does not report a full queue, and lets a broker choose any unused identifier (MQTT 5.0, section 2.2.1).
Mosquitto numbers the messages of a session consecutively, including those that it drops.
"""

from typing import Final

__all__ = ("PacketIds",)

IDS: Final = 65_535
#: After so many consecutive identifiers, the broker is assumed to count. Mosquitto queues 1,000 by default.
CONSECUTIVE_MIN: Final = 100


class PacketIds:
    """Follows the identifiers of one connection."""

    def __init__(self) -> None:
        self._last = 0
        self._consecutive = 0
        self._reuses = False

    def has_skipped(self, packet_id: int) -> bool:
        """Record the identifier of a new message with QoS 1. Return whether messages precede it unsent."""
        skipped = (packet_id - self._last - 1) % IDS if self._last else 0
        self._last = packet_id
        if not skipped:
            self._consecutive = min(self._consecutive + 1, IDS // 2)
            return False
        # A broker that returns to an earlier identifier takes them from a pool.
        self._reuses |= packet_id == 1 or skipped >= IDS - self._consecutive
        if self._consecutive < CONSECUTIVE_MIN:
            self._consecutive = 1
        return self._consecutive >= CONSECUTIVE_MIN and not self._reuses
