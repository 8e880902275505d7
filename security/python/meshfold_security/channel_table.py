"""The secure channels of one node: which one to use, when it is replaced,
and what is said about one that is unknown.

A node answers a request on an unknown channel with a reset. Layout, with sizes in bytes:

magic 'MU' | version 1 | unused 8 (ms) | signature 64 over "MC1 reset" NUL the fields before,
and the header of the request

For the time `unused`, the node has accepted no request on any channel that it does not know now. If the
request is younger, it was not executed, and can be sent again. So a broker cannot make a request run twice by
showing it to two incarnations.
"""

from __future__ import annotations

from typing import Final

from meshfold_security.channel import REQUEST_HEADER, Channel
from meshfold_security.freshness import CLOCK_MS_MAX
from meshfold_security.keys import NodeKeys, verify

__all__ = ("RESET", "ChannelTable", "open_reset")

RESET: Final = b"MU\x01"
RESET_DOMAIN: Final = b"MC1 reset"
#: A channel is replaced after this time. Its requests are accepted a little longer. After a shredding, no key
#: of a channel that carried shredded values stays in memory for longer than the replaced wrapping key.
ROTATE_MS: Final = 60_000
ACCEPT_MS: Final = ROTATE_MS + CLOCK_MS_MAX
#: Channels in each direction, and from one node. Commands run as the same node, many at once.
CHANNELS_MAX: Final = 32_768
CHANNELS_EACH_MAX: Final = 32


class ChannelTable:
    """The channels of one incarnation. Times are ms of the monotonic clock.

    :param started_ms: when the incarnation began
    """

    def __init__(self, started_ms: int) -> None:
        #: for our requests by the peer's tag, and for those of others by id; oldest first
        self._outgoing: dict[bytes, Channel] = {}
        self._incoming: dict[bytes, Channel] = {}
        self._from: dict[bytes, list[Channel]] = {}
        #: the last time at which a channel may have been used that is unknown now
        self._forgotten_ms = started_ms

    def to(self, peer: bytes, now_ms: int) -> Channel | None:
        """Return the channel for requests to a node. None if a new one is needed."""
        channel = self._outgoing.get(peer)
        return channel if channel is not None and now_ms - channel.begun_ms < ROTATE_MS else None

    def add_outgoing(self, channel: Channel) -> None:
        """Use a channel for requests to its peer."""
        self._outgoing.pop(channel.peer, None)
        self._outgoing[channel.peer] = channel
        if len(self._outgoing) > CHANNELS_MAX:
            del self._outgoing[next(iter(self._outgoing))]

    def drop_outgoing(self, channel: Channel) -> None:
        """Send no more requests on a channel."""
        if self._outgoing.get(channel.peer) is channel:
            del self._outgoing[channel.peer]

    def of(self, request: bytes) -> Channel | None:
        """Return the channel that a request names, if it is known."""
        return self._incoming.get(request[24:40])

    def add_incoming(self, channel: Channel) -> None:
        """Accept requests on a channel.

        With too many, the one of its peer that was unused longest is dropped.
        """
        if len(known := self._from.get(channel.peer, ())) >= CHANNELS_EACH_MAX:
            self._drop_incoming(min(known, key=lambda other: max(other.used_ms, other.begun_ms)))
        elif len(self._incoming) >= CHANNELS_MAX:
            self._drop_incoming(next(iter(self._incoming.values())))
        self._incoming[channel.id] = channel
        self._from.setdefault(channel.peer, []).append(channel)

    def _drop_incoming(self, channel: Channel) -> None:
        self._forgotten_ms = max(self._forgotten_ms, channel.used_ms)
        del self._incoming[channel.id]
        self._from[channel.peer].remove(channel)
        if not self._from[channel.peer]:
            del self._from[channel.peer]

    def expire(self, now_ms: int) -> None:
        """Drop the channels that have ended, so that their keys leave the memory."""
        for table, drop in ((self._incoming, self._drop_incoming), (self._outgoing, self.drop_outgoing)):
            while table and now_ms - (oldest := next(iter(table.values()))).begun_ms >= ACCEPT_MS:
                drop(oldest)

    def reset(self, keys: NodeKeys, request: bytes, now_ms: int) -> bytes:
        """Return the answer to a request on an unknown channel."""
        head = RESET + (now_ms - self._forgotten_ms).to_bytes(8)
        return head + keys.sign(RESET_DOMAIN, head + request[: REQUEST_HEADER.size])


def open_reset(reset: bytes, request: bytes, node_pub: bytes) -> int:
    """Return for how many ms before its reset a node has certainly not executed a request.

    :raises FrameRejected: with reason `sig` if the node did not sign it for this request
    """
    head = reset[: len(RESET) + 8]
    signature = reset[len(RESET) + 8 :]
    verify(node_pub, RESET_DOMAIN, head + request[: REQUEST_HEADER.size], signature)
    return int.from_bytes(head[len(RESET) :])
