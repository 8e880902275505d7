"""Secure channels (MC1) for requests and responses between two node incarnations.

A channel avoids a signature and a key exchange for every message. Only the first request and its response are
signed HPKE boxes. They carry the handshake that establishes one key for each direction (`channel_handshake`).

Message layouts, with sizes in bytes:

    request:  magic 'MC' | version 1 | kind 1 | age 4 (ms) | recipient 8 | sender 8 | channel 16
              | counter 8 | ciphertext
    response: magic 'MA' | version 1 | counter 8 | ciphertext

A request is bound to its header and subject, and a response to the header of its request. `age` is the age of
the channel on the sender's monotonic clock. It lets the recipient reject a request that the broker has
delayed, even if the two wall clocks disagree.
"""

import struct
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_native import SectionKey
from meshfold_security.fork import ForkGuarded
from meshfold_security.freshness import CLOCK_MS_MAX
from meshfold_security.keys import tag_of
from meshfold_security.replay import WINDOW

__all__ = ("REQUEST", "REQUEST_HEADER", "Channel", "Party")

REQUEST: Final = b"MC\x01"
RESPONSE: Final = b"MA\x01"
REQUEST_HEADER: Final = struct.Struct(">3sBI8s8s16sQ")
_RESPONSE_HEADER: Final = struct.Struct(">3sQ")
_WINDOW_BITS: Final = (1 << WINDOW) - 1


class Party(NamedTuple):
    """One side of a channel."""

    node_pub: bytes
    incarnation: bytes


class Channel(ForkGuarded):
    """One side of a channel.

    Times are ms of the monotonic clock. In a forked child every method raises `KeyMissing`.
    """

    def __init__(
        self, name: bytes, keys: tuple[SectionKey, ...], ours: Party, theirs: Party, begun_ms: int
    ) -> None:
        super().__init__()
        self.id = name
        #: tag and incarnation of the other side
        self.peer = tag_of(theirs.node_pub)
        self.incarnation = theirs.incarnation
        self.begun_ms = begun_ms
        #: when the last request was accepted; 0 if none was
        self.used_ms = 0
        #: for sending, and for receiving
        self._keys: tuple[SectionKey, ...] = keys
        self._tag = tag_of(ours.node_pub)
        self._sent = 0
        #: the highest counter that was accepted
        self._top = 0
        #: a bit for each counter up to the highest
        self._seen = 1

    def seal_request(self, kind: int, body: bytes, subject: str, now_ms: int) -> bytes:
        """Encrypt a request."""
        self.check_fork()
        self._sent += 1
        head = REQUEST_HEADER.pack(
            REQUEST, kind, now_ms - self.begun_ms, self.peer, self._tag, self.id, self._sent
        )
        return head + self._keys[0].seal(self._sent, body, head + subject.encode())

    def open_request(self, kind: int, request: bytes, subject: str, now_ms: int) -> bytes:
        """Decrypt a request, at most once. A rejected one changes nothing.

        :raises FrameRejected: with reason `short`, `kind`, `replay`, `tag` or `age`
        """
        self.check_fork()
        if len(request) < REQUEST_HEADER.size:
            raise FrameRejected("short", "a request without a header")
        head = request[: REQUEST_HEADER.size]
        _, its_kind, age_ms, _, _, _, counter = REQUEST_HEADER.unpack(head)
        if its_kind != kind:
            raise FrameRejected("kind", "a request of another kind")
        distance = self._top - counter
        if distance >= 0 and (distance >= WINDOW or self._seen >> distance & 1):
            raise FrameRejected("replay", "the request is a duplicate, or is older than the replay window")
        body = self._keys[1].open(counter, request[REQUEST_HEADER.size :], head + subject.encode())
        if body is None:
            raise FrameRejected("tag", "the request cannot be decrypted")
        if now_ms - self.begun_ms - age_ms > CLOCK_MS_MAX:
            raise FrameRejected("age", "the request was delayed for too long in transit")
        if distance < 0:
            self._top = counter
            self._seen = (self._seen << min(-distance, WINDOW) | 1) & _WINDOW_BITS
        else:
            self._seen |= 1 << distance
        self.used_ms = now_ms
        return body

    def seal_response(self, body: bytes, request: bytes) -> bytes:
        """Encrypt the response to a request."""
        self.check_fork()
        self._sent += 1
        head = _RESPONSE_HEADER.pack(RESPONSE, self._sent)
        return head + self._keys[0].seal(self._sent, body, head + request[: REQUEST_HEADER.size])

    def open_response(self, response: bytes, request: bytes) -> bytes:
        """Decrypt the response to a request.

        :raises FrameRejected: with reason `tag` if it is not authentic, or belongs to another request
        """
        self.check_fork()
        head = response[: _RESPONSE_HEADER.size]
        sealed = response[_RESPONSE_HEADER.size :]
        counter = int.from_bytes(head[len(RESPONSE) :])
        body = self._keys[1].open(counter, sealed, head + request[: REQUEST_HEADER.size])
        if body is None:
            raise FrameRejected("tag", "the response cannot be decrypted")
        return body

    def erase(self) -> None:
        """Erase the keys."""
        self._keys = ()
