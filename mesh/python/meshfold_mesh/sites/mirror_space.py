"""Detects when a mirror's size limit removes events before the link's `retention` ends."""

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

#: The intervals between queries to the voters.
ASK_INTERVALS: Final = 5
#: The number of queries after the last entry, because the voters count and trim with a delay.
ASKS_AFTER: Final = 3
#: The broker's overhead per entry, in bytes.
ENTRY_BYTES: Final = 512
#: Retaining events for this fraction of `retention` is enough, because the voters remove them in steps.
ENOUGH: Final = 0.9


class MirrorSpace:
    """Tracks the space of one mirror.

    It queries the voters only when the mirror may be full. All times are on the journal's clock.
    """

    def __init__(self, journal: LinkJournal, channel: Channel, rules: LinkRules) -> None:
        self._journal = journal
        self._channel = channel
        self._rules = rules
        #: the bytes that can be stored before the next query to the voters
        self._room_bytes = 0
        self._asks_left = 0
        self._asked_ms = -math.inf

    def stored(self, size_bytes: int, *, has_events: bool) -> None:
        """Record a new entry of the mirror."""
        self._room_bytes -= size_bytes + ENTRY_BYTES
        # A route with only latest values has no retention time that could be shortened.
        if self._room_bytes < 0 and has_events and not self._channel.skips_values:
            self._asks_left = ASKS_AFTER

    def ask_in_s(self) -> float | None:
        """Return the seconds until `take` needs the mirror's state, or None if it does not need it."""
        if not self._asks_left:
            return None
        return max(
            0.0, (self._asked_ms - self._journal.now_ms) / 1000 + ASK_INTERVALS * self._rules.interval_s
        )

    def take(self, state: RouteState | None) -> None:
        """Apply the mirror's state from the voters, which is None if they did not respond."""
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
        """Return the age of the oldest of the last `events` events, or else of the oldest in the journal."""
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
