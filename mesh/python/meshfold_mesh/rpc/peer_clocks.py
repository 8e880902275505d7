"""`PeerClocks`: the wall clocks of other nodes, so that a deadline holds there also if they differ from ours.

Invariant: an estimate is never ahead of the other clock, unless that was set back since it was read.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.discovery import CLOCK
from meshfold_mesh.rpc.requester import Requester
from meshfold_security import Identity

__all__ = ("PeerClocks",)

#: A clock is read again after this time.
FRESH_MS: Final = 30_000
#: Seconds that a node has to tell its time.
ASK_S: Final = 5.0
PEERS_MAX: Final = 4096


class _Reading(NamedTuple):
    #: their wall clock minus our monotonic one, when the answer arrived
    ahead_ms: int
    fresh_until_ms: int


class PeerClocks:
    """The clocks that one node has read."""

    def __init__(self, clock: HybridClock, requester: Requester) -> None:
        self._clock = clock
        self._requester = requester
        self._readings: dict[bytes, _Reading] = {}

    def is_fresh(self, peer: Identity) -> bool:
        """Return whether its clock was read recently."""
        reading = self._readings.get(peer.tag)
        return reading is not None and self._clock.mono_ms() < reading.fresh_until_ms

    async def read(self, peer: Identity) -> None:
        """Ask a node for its time. Raises as `Requester.ask`."""
        answer = await self._requester.ask(peer, CLOCK, NOTHING, ASK_S)
        now_ms = self._clock.mono_ms()
        self._readings.pop(peer.tag, None)
        self._readings[peer.tag] = _Reading(
            max(-(2**61), min(answer.now_ms, 2**61)) - now_ms, now_ms + FRESH_MS
        )
        if len(self._readings) > PEERS_MAX:
            del self._readings[next(iter(self._readings))]

    def doubt(self, peer: Identity) -> None:
        """Let its clock be read again before the next request."""
        if (reading := self._readings.get(peer.tag)) is not None:
            self._readings[peer.tag] = reading._replace(fresh_until_ms=self._clock.mono_ms())

    def now_ms(self, peer: Identity) -> int:
        """Return the time of a node whose clock was read."""
        return self._clock.mono_ms() + self._readings[peer.tag].ahead_ms
