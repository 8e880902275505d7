"""`MirrorSpace`: finds out whether a mirror's space ends the life of its events before the
link's `retention` does.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from typing import Final

from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.sites.channel import Channel
from meshfold_mesh.sites.journal import LinkJournal
from meshfold_mesh.sites.messages import Shortened
from meshfold_mesh.sites.rules import LinkRules

__all__ = ("MirrorSpace",)

#: Intervals between two questions to the voters.
ASK_INTERVALS: Final = 5
#: Questions after the last entry, because the voters count and trim a little later.
ASKS_AFTER: Final = 3
#: Bytes that the broker needs for an entry, beyond its frames.
ENTRY_BYTES: Final = 512
#: Events that stay for this part of `retention` have stayed long enough. The voters remove them in steps.
ENOUGH: Final = 0.9


class MirrorSpace:
    """The space of one mirror.

    The voters are asked only when it may be used up. Times are those of the journal's clock.
    """

    def __init__(self, journal: LinkJournal, channel: Channel, rules: LinkRules) -> None:
        self._journal = journal
        self._channel = channel
        self._rules = rules
        #: what can be stored before the voters have to be asked
        self._room_bytes = 0
        self._asks_left = 0
        self._asked_ms = -math.inf

    def stored(self, size_bytes: int) -> None:
        """Record a new entry of the mirror."""
        self._room_bytes -= size_bytes + ENTRY_BYTES
        # The values of `latest` have no time to stay.
        if self._room_bytes < 0 and not self._channel.latest:
            self._asks_left = ASKS_AFTER

    def ask_in_s(self) -> float | None:
        """Return in how many seconds `take` needs the mirror's state; None if it does not."""
        if not self._asks_left:
            return None
        return max(
            0.0, (self._asked_ms - self._journal.now_ms) / 1000 + ASK_INTERVALS * self._rules.interval_s
        )

    def take(self, state: RouteState | None) -> None:
        """Take what the voters know of the mirror; None if they have not answered."""
        self._asked_ms = self._journal.now_ms
        if state is None:
            return
        self._asks_left -= 1
        half_bytes = state.retention.size_bytes // 2
        self._room_bytes = half_bytes - state.size_bytes
        kept_s = self._kept_s(state.events) if state.expired_events and self._room_bytes < 0 else math.inf
        is_short = kept_s < ENOUGH * self._rules.retention_s
        self._channel.shortened = Shortened(int(kept_s), state.expired_events) if is_short else None

    def _kept_s(self, events: int) -> float:
        """Return the age of the oldest of the last so many events,
        or else of the oldest one in the journal.
        """
        journal = self._journal
        channel = self._channel
        numbers = range(channel.floor.bundles + 1, channel.done + 1)
        if not numbers:
            return math.inf
        removed = journal.stored_offset(channel).events - events
        place = bisect_right(numbers, removed, key=lambda number: journal.entry(channel, number)[0].events)
        return (
            max(0, journal.now_ms - journal.entry(channel, numbers[min(place, len(numbers) - 1)])[1]) / 1000
        )
