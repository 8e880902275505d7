"""Proof that the keys of a new replica belong to the member that requests its admission.

Without this proof, a member could register another node's keys as its own replica.
"""

from typing import Final, NamedTuple

from meshfold_security.keys import NodeKeys, verify

__all__ = ("ReplicaKeys",)

DOMAIN: Final = b"MF1 replica"


class ReplicaKeys(NamedTuple):
    """The public keys of a replica. Its identity key and its login key have signed them for one member."""

    node_pub: bytes
    wrap_pub: bytes
    channel_pub: bytes
    login_pub: bytes
    node_signature: bytes
    login_signature: bytes

    @classmethod
    def of(cls, keys: NodeKeys, member_pub: bytes) -> ReplicaKeys:
        """Sign the keys of a replica of the member with this key."""
        signed = member_pub + keys.node_pub + keys.wrap_pub + keys.channel_pub + keys.login_pub
        signatures = keys.sign(DOMAIN, signed), keys.login_sign(DOMAIN + b"\0" + signed)
        return cls(keys.node_pub, keys.wrap_pub, keys.channel_pub, keys.login_pub, *signatures)

    def verify(self, member_pub: bytes) -> None:
        """Check that both signatures were created for the member with this key.

        :raises FrameRejected: with reason `sig` or `key` if one is not
        """
        signed = member_pub + self.node_pub + self.wrap_pub + self.channel_pub + self.login_pub
        verify(self.node_pub, DOMAIN, signed, self.node_signature)
        verify(self.login_pub, DOMAIN, signed, self.login_signature)
