"""Encrypts and signs the frames and messages of a running node, and decrypts those of other nodes."""

from meshfold_core.model.registry import FrameKind
from meshfold_mesh.member.introduced import IdentityEnvelope, introduce
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_security import (
    FreshnessNonce,
    Identity,
    Keyring,
    OpenedControl,
    Opener,
    Sealer,
)
from meshfold_security.channel import Party
from meshfold_security.channel_handshake import ChannelOffer, accept_channel
from meshfold_security.channel_table import ChannelTable
from meshfold_security.reseal import DraftKeyring

__all__ = ("Sealing",)


class Sealing:
    """The keys of routes and channels that a node holds, and the sealer and opener that use them.

    A message to one node is the sender's identity and a box: HPKE to the recipient, signed by the sender.
    """

    def __init__(self, me: ThisNode, trust: MeshTrust) -> None:
        cluster = me.context.cluster
        self._me = me
        self._trust = trust
        self.keyring = Keyring(me.keys, me.identity)
        self.sealer = Sealer(me.keys, cluster, me.graph.incarnation, self.keyring)
        self.draft_keyring = DraftKeyring(me.keys, me.identity)
        #: encrypts durable events for this node alone, while it may not encrypt them for the mesh
        self.draft_sealer = Sealer(me.keys, cluster, me.graph.incarnation, self.draft_keyring)
        self.opener = Opener(
            keyring=self.keyring,
            keys=me.keys,
            cluster=cluster,
            directory=trust.directory.lookup,
            access=trust.book,
            clock=me.clock.physical,
            keeper=trust.policy,
            starts=trust.starts,
        )
        #: proves that a query is fresh when its timestamp cannot
        self.nonce = FreshnessNonce()
        self.channels = ChannelTable(me.clock.mono_ms())

    def seal_message(self, kind: FrameKind, recipient: Identity, body: bytes, subject: str) -> bytes:
        """Encrypt a message for one node with its newest known wrapping key, and bind it to the subject."""
        recipient = self._trust.directory.lookup(recipient.tag) or recipient
        box = self.sealer.seal_box(
            kind,
            recipient,
            body,
            hlc=self._me.clock.stamp(),
            policy_epoch=self._trust.policy_epoch,
            subject=subject,
        )
        return introduce(self._me.identity, box)

    def open_message(self, data: bytes, subject: str) -> OpenedControl:
        """Verify and decrypt a message to this node.

        If its timestamp is too old or too new, `stale` is set, and the caller decides what to do.

        :raises FrameRejected: if the message or the identity in front of it is not authentic
        """
        message = IdentityEnvelope.parse(data)
        self._trust.directory.admit(message.identity)
        opened = self.opener.open_box(message.sealed, subject, any_time=True)
        self._me.clock.witness(opened.header.hlc)
        return opened

    def offer_channel(self, recipient: Identity) -> ChannelOffer:
        """Begin the handshake of a channel to a node, with its newest known channel key."""
        me = self._me
        recipient = self._trust.directory.lookup(recipient.tag) or recipient
        return ChannelOffer(
            me.keys,
            me.context.cluster,
            me.graph.incarnation,
            node_pub=recipient.node_pub,
            channel_pub=recipient.channel_pub,
            now_ms=me.clock.mono_ms(),
        )

    def accept_channel(self, box: OpenedControl, handshake: bytes) -> bytes:
        """Accept the channel that a box offers, and return the reply to its handshake.

        The reply is empty if the sender has replaced its channel key since. Its next request offers again.

        :raises FrameRejected: with reason `key` if the handshake is invalid
        """
        me = self._me
        sender = self._trust.directory.lookup(box.sender.tag) or box.sender
        accepted = accept_channel(
            me.keys,
            me.context.cluster,
            me.graph.incarnation,
            handshake,
            initiator=Party(sender.node_pub, box.header.incarnation),
            channel_pub=sender.channel_pub,
            suite=box.header.suite,
            now_ms=me.clock.mono_ms(),
        )
        if accepted is None:
            return b""
        channel, reply = accepted
        self.channels.add_incoming(channel)
        return reply
