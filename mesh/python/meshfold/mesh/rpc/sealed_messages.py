"""Messages sealed to one node, with the sender's identity in front.

A sealed message is the sender's identity record (ID1) and a box: HPKE to the recipient, signed by the sender. The identity
travels along because the recipient may never have heard of the sender. It is verified against the pinned issuers before
anything else.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from meshfold.core.errors import FrameRejected
from meshfold.core.model.registry import FrameKind
from meshfold.mesh.member.runtime import Runtime
from meshfold.security import Identity, OpenedControl
from meshfold.security.frame import SENDER_TAG

__all__ = ("Introduced", "introduce", "open_message", "seal_message")


@dataclass(frozen=True, slots=True)
class Introduced:
    """Sealed bytes behind the identity record of their sender. Nothing is verified yet."""

    identity: bytes
    sealed: bytes

    @classmethod
    def parse(cls, data: bytes) -> Introduced:
        """Split what `introduce` joined.

        :raises FrameRejected: with reason `short` if the identity record is incomplete
        """
        if len(data) < 2:
            raise FrameRejected("short", "no identity")
        (size,) = struct.unpack_from(">H", data)
        if len(data) < 2 + size:
            raise FrameRejected("short", "identity record past the end")
        return cls(bytes(data[2 : 2 + size]), bytes(data[2 + size :]))

    @property
    def sender_tag(self) -> bytes:
        """The tag of the node that the box names as its sender. Only opening the box proves it."""
        return self.sealed[SENDER_TAG]


def introduce(identity: Identity, sealed: bytes) -> bytes:
    """Put the identity record of the sender in front of sealed bytes."""
    return struct.pack(">H", len(identity.raw)) + identity.raw + sealed


def seal_message(runtime: Runtime, kind: FrameKind, recipient: Identity, body: bytes, subject: str) -> bytes:
    """Seal a message to one node, under its newest known wrapping key, and bind it to the subject."""
    recipient = runtime.directory.lookup(recipient.tag) or recipient
    box = runtime.sealer.seal_box(
        kind,
        recipient,
        body,
        hlc=runtime.clock.stamp(),
        policy_epoch=runtime.policy_epoch,
        subject=subject,
    )
    return introduce(runtime.identity, box)


def open_message(runtime: Runtime, data: bytes, subject: str) -> OpenedControl:
    """Open a message to this node. If its stamp is too old or too new, `stale` says so; the caller decides.

    :raises FrameRejected: if the message or the identity in front of it is not authentic
    """
    message = Introduced.parse(data)
    runtime.directory.admit(message.identity)
    opened = runtime.opener.open_box(message.sealed, subject, any_time=True)
    runtime.clock.witness(opened.header.hlc)
    return opened
