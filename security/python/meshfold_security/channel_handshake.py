"""Establishes the keys of a secure channel with `Noise_IK_25519_ChaChaPoly_SHA256`.

The static keys are the channel keys of the two nodes. The two messages travel in the boxes of a request and
its response, so a channel costs no round trip. With sizes in bytes:

    prologue:  "MC1 channel" | cluster 16 | initiator's node key 32 | its incarnation 8
               | responder's node key 32
    message 1: no payload
    message 2: the payload is: responder's incarnation 8 | cipher suite of the channel 1
"""

import os
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_native import NoiseHandshake, SectionKey
from meshfold_security.channel import Channel, Party
from meshfold_security.keys import NodeKeys

__all__ = ("ChannelOffer", "accept_channel")

PROLOGUE: Final = b"MC1 channel"
_SUITES: Final = (1, 2)


def _prologue(cluster: bytes, initiator: Party, responder_pub: bytes) -> bytes:
    return PROLOGUE + cluster + initiator.node_pub + initiator.incarnation + responder_pub


class ChannelOffer:
    """The initiator's side of a handshake.

    :param now_ms: the monotonic clock; the age of the channel counts from here
    """

    def __init__(
        self,
        keys: NodeKeys,
        cluster: bytes,
        incarnation: bytes,
        *,
        node_pub: bytes,
        channel_pub: bytes,
        now_ms: int,
    ) -> None:
        """Begin a handshake with the node that has `node_pub` and `channel_pub`."""
        self._ours = Party(keys.node_pub, incarnation)
        self._node_pub = node_pub
        self._begun_ms = now_ms
        private = keys.channel_privates[0].private_bytes_raw()
        prologue = _prologue(cluster, self._ours, node_pub)
        self._handshake = NoiseHandshake(prologue, os.urandom(32), private, channel_pub)
        #: the first message of the handshake
        self.message = self._handshake.write(b"")

    def finish(self, reply: bytes, incarnation: bytes) -> Channel:
        """Read the second message, and return the channel.

        :param incarnation: of the responder, from the box that carried the message
        :raises FrameRejected: with reason `key` if it is not that incarnation's reply to this offer
        """
        payload = self._handshake.read(reply)
        if not payload or payload[:-1] != incarnation or payload[-1] not in _SUITES:
            raise FrameRejected("key", "the reply to a channel handshake is invalid")
        requests, responses, digest = self._handshake.split()
        keys = (SectionKey(payload[-1], requests), SectionKey(payload[-1], responses))
        return Channel(digest[:16], keys, self._ours, Party(self._node_pub, incarnation), self._begun_ms)


def accept_channel(
    keys: NodeKeys,
    cluster: bytes,
    incarnation: bytes,
    message: bytes,
    *,
    initiator: Party,
    channel_pub: bytes,
    suite: int,
    now_ms: int,
) -> tuple[Channel, bytes] | None:
    """Read the first message of a handshake, and return the channel and the second message.

    Returns None if the initiator's static key is not `channel_pub`, as when it has just replaced that key.

    :param channel_pub: the newest known channel key of the initiator
    :raises FrameRejected: with reason `key` if the message is not from `initiator` to this node
    """
    prologue = _prologue(cluster, initiator, keys.node_pub)
    for private in keys.channel_privates:
        handshake = NoiseHandshake(prologue, os.urandom(32), private.private_bytes_raw(), None)
        if handshake.read(message) is not None:
            break
    else:
        raise FrameRejected("key", "the channel handshake is invalid")
    if handshake.theirs() != channel_pub:
        return None
    reply = handshake.write(incarnation + bytes([suite]))
    requests, responses, digest = handshake.split()
    ciphers = (SectionKey(suite, responses), SectionKey(suite, requests))
    return Channel(digest[:16], ciphers, Party(keys.node_pub, incarnation), initiator, now_ms), reply
