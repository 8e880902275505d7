"""Finds the bundles of an outgoing `latest` route that a snapshot has replaced.

The other site may remove only these from its mirror, and neither end can read a snapshot. The voters of this
site know which entries it includes, so the exporter translates their numbers into those of bundles.
"""

import math
from typing import Final, NamedTuple

from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.sites.messages import Replaced
from meshfold_mesh.sites.state.channel import Channel

__all__ = ("ReplacementFinder",)

#: Beyond this number, every second one of the older positions is dropped.
POSITIONS_MAX: Final = 64
#: The queries to the voters after each snapshot, and the seconds between them. They learn of a snapshot only
#: when it has been confirmed.
QUERIES: Final = 6
QUERY_S: Final = 10.0


class _Position(NamedTuple):
    """The bundles up to a number hold exactly the entries up to a number."""

    seq: int
    bundles: int


class ReplacementFinder:
    """Updates `Channel.replaced`. It saves nothing else, because a later position covers the earlier ones."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._positions: list[_Position] = []
        #: the last replaced entry, and one that the channel has to reach to have the snapshot
        self._awaited: tuple[int, int] | None = None
        self._queries_left = QUERIES
        self._query_at_s = -math.inf

    def record_snapshot(self) -> None:
        """Record that the channel has got a part of a snapshot."""
        self._queries_left = QUERIES

    def is_query_due(self, now_s: float) -> bool:
        """Return whether `learn` needs the state of the route."""
        return self._queries_left > 0 and self._awaited is None and now_s >= self._query_at_s

    def learn(self, state: RouteState | None, now_s: float) -> None:
        """Apply the state of the route, which is None if the voters did not respond."""
        self._query_at_s = now_s + QUERY_S
        self._queries_left -= 1
        if state is not None:
            self._awaited = state.replaced_seq, state.newest.seq

    def reach(self, seq: int) -> None:
        """Record that the channel has exactly the entries up to a number."""
        channel = self._channel
        positions = self._positions
        if not positions or positions[-1].bundles != channel.head.bundles:
            positions.append(_Position(seq, channel.head.bundles))
        if len(positions) > POSITIONS_MAX:
            del positions[1 : POSITIONS_MAX // 2 : 2]
        if self._awaited is not None and self._awaited[1] <= seq:
            replaced_seq = self._awaited[0]
            self._awaited = None
            bundles = max((known.bundles for known in positions if known.seq <= replaced_seq), default=0)
            if bundles > channel.replaced.bundles:
                channel.replaced = Replaced(bundles, channel.head.bundles)
                self._positions = [known for known in positions if known.bundles > bundles]
