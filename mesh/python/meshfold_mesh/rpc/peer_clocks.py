"""Estimates the wall clocks of other nodes, so that a deadline is valid there despite clock skew.

An estimate is never ahead of the other clock, unless that clock was set back after it was read.
"""

from typing import Final, NamedTuple

from meshfold_core.bounded_dict import BoundedDict
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.discovery import CLOCK
from meshfold_mesh.rpc.requester import Requester
from meshfold_security import Identity

__all__ = ("PeerClocks",)

#: A clock is read again after this time.
FRESH_MS: Final = 30_000
#: The timeout in seconds for reading a node's clock.
ASK_S: Final = 5.0
PEERS_MAX: Final = 4096


class _Reading(NamedTuple):
    #: the peer's wall clock minus the local monotonic clock, when the response arrived
    ahead_ms: int
    fresh_until_ms: int


class PeerClocks:
    """The clocks that one node has read."""

    def __init__(self, clock: HybridClock, requester: Requester) -> None:
        self._clock = clock
        self._requester = requester
        self._readings: BoundedDict[bytes, _Reading] = BoundedDict(PEERS_MAX)

    def is_fresh(self, peer: Identity) -> bool:
        """Return whether its clock was read recently."""
        reading = self._readings.get(peer.tag)
        return reading is not None and self._clock.mono_ms() < reading.fresh_until_ms

    async def read(self, peer: Identity) -> None:
        """Query a node for its time. Raises the same errors as `Requester.ask`."""
        answer = await self._requester.ask(peer, CLOCK, NOTHING, ASK_S)
        now_ms = self._clock.mono_ms()
        self._readings[peer.tag] = _Reading(
            max(-(2**61), min(answer.now_ms, 2**61)) - now_ms, now_ms + FRESH_MS
        )

    def doubt(self, peer: Identity) -> None:
        """Invalidate a node's reading, so that its clock is read again before the next request."""
        if (reading := self._readings.get(peer.tag)) is not None:
            self._readings[peer.tag] = reading._replace(fresh_until_ms=self._clock.mono_ms())

    def now_ms(self, peer: Identity) -> int:
        """Return the time of a node whose clock was read."""
        return self._clock.mono_ms() + self._readings[peer.tag].ahead_ms
