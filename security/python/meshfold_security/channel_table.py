"""The secure channels of one node: lookup, rotation, expiry and resets.

A node responds to a request on an unknown channel with a signed reset. Its layout, with sizes in bytes:

    magic 'MU' | version 1 | unused 8 (ms) | signature 64

The signature covers "MC1 reset", a NUL byte, the preceding fields, and the header of the request.

The field `unused` states that, for this long, the node has accepted no request on any channel that it no
longer knows. A request that is younger than that was therefore not executed, and is safe to retry. This
prevents a broker from having a request executed twice by delivering it to two incarnations.
"""

from typing import Final

from meshfold_core.bounded_dict import BoundedDict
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
#: The maximum number of channels in each direction, and from one peer.
#: Concurrent CLI commands share one node identity, so a peer can need many.
CHANNELS_MAX: Final = 32_768
CHANNELS_EACH_MAX: Final = 32


class ChannelTable:
    """The channels of one incarnation. Times are ms of the monotonic clock.

    :param started_ms: when the incarnation began
    """

    def __init__(self, started_ms: int) -> None:
        #: for our requests by the peer's tag, and for those of others by id; oldest first
        self._outgoing: BoundedDict[bytes, Channel] = BoundedDict(CHANNELS_MAX)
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
        self._outgoing[channel.peer] = channel

    def drop_outgoing(self, channel: Channel) -> None:
        """Send no more requests on a channel."""
        if self._outgoing.get(channel.peer) is channel:
            del self._outgoing[channel.peer]

    def of(self, request: bytes) -> Channel | None:
        """Return the channel that a request names, if it is known."""
        return self._incoming.get(request[24:40])

    def add_incoming(self, channel: Channel) -> None:
        """Accept requests on a channel.

        If its peer has too many channels, the least recently used one is evicted.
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
        """Remove expired channels, so that their keys do not stay in memory."""
        for table, drop in ((self._incoming, self._drop_incoming), (self._outgoing, self.drop_outgoing)):
            while table and now_ms - (oldest := next(iter(table.values()))).begun_ms >= ACCEPT_MS:
                drop(oldest)

    def reset(self, keys: NodeKeys, request: bytes, now_ms: int) -> bytes:
        """Return the response to a request on an unknown channel."""
        head = RESET + (now_ms - self._forgotten_ms).to_bytes(8)
        return head + keys.sign(RESET_DOMAIN, head + request[: REQUEST_HEADER.size])


def open_reset(reset: bytes, request: bytes, node_pub: bytes) -> int:
    """Verify a reset, and return its `unused` time in ms. A request younger than that was not executed.

    :raises FrameRejected: with reason `sig` if the node did not sign it for this request
    """
    head = reset[: len(RESET) + 8]
    signature = reset[len(RESET) + 8 :]
    verify(node_pub, RESET_DOMAIN, head + request[: REQUEST_HEADER.size], signature)
    return int.from_bytes(head[len(RESET) :])
