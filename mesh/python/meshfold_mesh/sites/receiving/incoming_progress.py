"""States in the mirrors of a site how far they are complete, for readers of several routes (`HomeOrder`).

A reader gets only the entries of its own routes, so each batch carries a statement about all routes of its
origin. If that does not cover the batch's frames, the channel **owes** a later statement. A statement that
names a lagging route passes the debt on to that route, whose readers are the ones that still wait.

Invariant: the batches of one origin are stored one at a time, so each statement is the newest.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import lru_cache
from typing import Final, NamedTuple

from meshfold_core.model.address import Address
from meshfold_mesh.durable.reading.home_position import START, Completeness, HomePosition
from meshfold_mesh.protocol.site_names import METADATA, mirror_of, origin_of
from meshfold_mesh.protocol.streams import alias_of
from meshfold_mesh.sites.messages import STATED_MAX
from meshfold_mesh.sites.state.channel import Channel
from meshfold_mesh.sites.state.journal import LinkJournal, StatedProgress

__all__ = ("IncomingProgress", "StoredUntil")

#: If more routes lag, a batch lists only those that have done so for this long. The others lower `until`.
LISTED_MAX: Final = 16
LISTED_AFTER_MS: Final = 2000

_NOTHING: Final = StatedProgress()


class StoredUntil(NamedTuple):
    """The state of a channel, possibly with a batch that is about to be stored."""

    #: as in `Channel`
    done: int
    position: HomePosition
    owed: HomePosition | None


def _is_loss_pending(channel: Channel, other: Channel) -> bool:
    """Return whether one of two channels has yet to notice that their common stream has lost data."""
    is_same_stream = alias_of(channel.contents.generation) == alias_of(other.contents.generation)
    return is_same_stream and other.cursor != channel.cursor


class IncomingProgress:
    """The statements of one link.

    :param site: the name of the other site
    :param accepts: returns whether the rules accept the route of a channel
    """

    def __init__(
        self, journal: LinkJournal, site: str, offline_max_s: float, accepts: Callable[[str], bool]
    ) -> None:
        self._journal = journal
        self._offline_max_s = offline_max_s
        self._accepts = lru_cache(STATED_MAX)(accepts)
        self._mirror_of = lru_cache(STATED_MAX)(lambda route: mirror_of(Address.parse(route), site).address)
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        #: by origin and route: since when it has been lagging, by the journal's clock
        self._lagging_ms: dict[str, dict[str, int]] = {}
        #: by route: how far its last full statement has covered it, and the routes without a channel in that
        self._covered: dict[str, tuple[HomePosition, list[str]]] = {}

    def lock(self, channel: Channel) -> asyncio.Lock:
        """Return the lock that has to be held from `statement` until `stored`."""
        return self._locks[origin_of(channel.route)]

    def _stated(self, channel: Channel) -> StatedProgress:
        return self._journal.totals.progress.get(origin_of(channel.route), _NOTHING)

    @staticmethod
    def _position(stated: StatedProgress, route: str, stored: StoredUntil) -> HomePosition:
        """Return how far a mirror is complete. The next bundle may continue the last entry."""
        bundles = stated.routes.get(route, 0)
        is_complete = bundles is not None and stored.done >= bundles
        return stated.until if is_complete else min(stated.until, stored.position.previous)

    def _lagging(self, channel: Channel, own: StoredUntil) -> dict[str, HomePosition]:
        stated = self._stated(channel)
        lagging: dict[str, HomePosition] = {}
        for route in filter(self._accepts, stated.routes):
            other = self._journal.incoming.get(route)
            stored = StoredUntil(0, START, None)
            if other is channel:
                stored = own
            elif other is not None and not _is_loss_pending(channel, other):
                stored = StoredUntil(other.done, other.position, None)
            if (position := self._position(stated, route, stored)) < stated.until:
                lagging[route] = position
        return lagging

    def statement(self, channel: Channel, own: StoredUntil, *, is_full: bool) -> Completeness:
        """Return the statement for the next batch of a channel.

        :param is_full: whether it lists all lagging routes, however many they are
        """
        origin = origin_of(channel.route)
        lagging = self._lagging(channel, own)
        now_ms = self._journal.now_ms
        known = self._lagging_ms.get(origin, {})
        since_ms = self._lagging_ms[origin] = {route: known.get(route, now_ms) for route in lagging}
        until = self._stated(channel).until
        if len(lagging) > LISTED_MAX and not is_full:
            recent = [route for route in lagging if now_ms - since_ms[route] < LISTED_AFTER_MS]
            until = min([until, *map(lagging.pop, recent)])
        listed = {self._mirror_of(route): position for route, position in lagging.items() if position < until}
        return Completeness(until, listed, self._offline_max_s)

    def stored(self, channel: Channel, own: StoredUntil, statement: Completeness) -> None:
        """Record that a batch with a statement was stored, after the journal has."""
        if channel.route.endswith(METADATA):
            return
        channel.position = own.position
        # Another channel may have passed on a debt since `own`, which this statement does not pay.
        channel.owed = max(filter(None, (own.owed, channel.owed)), default=None)
        if (owed := channel.owed) is None:
            return
        covered = min(owed, statement.until, statement.lagging.get(self._mirror_of(channel.route), owed))
        unknown: list[str] = []
        for route in filter(self._accepts, self._stated(channel).routes) if statement.lagging else ():
            if statement.lagging.get(self._mirror_of(route), covered) < covered:
                if (other := self._journal.incoming.get(route)) is None:
                    unknown.append(route)
                else:
                    other.owed = max(other.owed or START, covered)
        if covered == owed and not unknown:
            channel.owed = None
        self._covered[channel.route] = covered, unknown

    def is_due(self, channel: Channel) -> bool:
        """Return whether a statement without frames would release some that wait."""
        if channel.owed is None:
            return False
        stated = self._stated(channel)
        own = self._position(stated, channel.route, StoredUntil(channel.done, channel.position, None))
        covered, unknown = self._covered.get(channel.route, (START, []))
        if own < channel.owed or covered < channel.owed:
            return own > covered
        # Only routes without a channel have kept it from paying.
        incoming = self._journal.incoming
        return not unknown or any(route in incoming or route not in stated.routes for route in unknown)
