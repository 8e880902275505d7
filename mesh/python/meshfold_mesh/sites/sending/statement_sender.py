"""Decides when the sending end states how far its routes are complete. It has no socket, clock or task.

A statement names a position at home, and for each route the number of bundles that contain its entries up to
there. Only the numbers that have changed in this conversation are sent, and only after bundles.
"""

from collections.abc import Mapping
from typing import NamedTuple

from meshfold_mesh.durable.reading.home_position import HomePosition
from meshfold_mesh.sites.messages import STATED_ROUTES_MAX, CompleteUntil
from meshfold_mesh.sites.sending.sender import ChannelSender

__all__ = ("Collected", "StatementSender")


class Collected(NamedTuple):
    """How far the outgoing channels of one origin are complete."""

    until: HomePosition
    #: by address: whether its channel has all entries up to there. A new route may not have a channel yet
    routes: dict[str, bool]


class _Told(NamedTuple):
    until: HomePosition
    routes: dict[str, int | None]


class StatementSender:
    """What the receiver has been told in one conversation."""

    def __init__(self, senders: Mapping[str, ChannelSender]) -> None:
        self._senders = senders
        self._told: dict[str, _Told] = {}

    def due(self, origin: str, collected: Collected) -> list[CompleteUntil]:
        """Return the messages to send now. The caller must send all of them, in order."""
        senders = [self._senders.get(address) for address in collected.routes]
        routes = {
            address: sender.channel.head.bundles if sender and is_collected and sender.has_sent_all else None
            for (address, is_collected), sender in zip(collected.routes.items(), senders, strict=True)
        }
        told = self._told.get(origin)
        changes = routes
        if told is not None:
            # A route that is no longer sent has no bundles to wait for.
            routes = dict.fromkeys(told.routes, 0) | routes
            changes = {address: own for address, own in routes.items() if told.routes.get(address, 0) != own}
            is_awaited = any(sender and sender.sent_position > told.until for sender in senders)
            has_advanced = is_awaited and collected.until > told.until
            if not has_advanced and all(bundles is None for bundles in changes.values()):
                return []
        self._told[origin] = _Told(collected.until, {name: own for name, own in routes.items() if own != 0})
        items = [item for item in changes.items() if told is not None or item[1] != 0]
        starts = range(0, max(1, len(items)), STATED_ROUTES_MAX)
        return [
            CompleteUntil(
                origin,
                dict(items[start : start + STATED_ROUTES_MAX]),
                collected.until if start == starts[-1] else None,
                is_first=told is None and not start,
            )
            for start in starts
        ]
