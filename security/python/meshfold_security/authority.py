"""The root keys of a mesh.

An `Authority` has two keys: one signs identities and the other signs grants. Both stay offline. While the
mesh runs, an `Issuer` signs on their behalf.
"""

from collections.abc import Sequence

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_security.capability import Capability
from meshfold_security.grant import AT_ONCE, Grant, KeySigner
from meshfold_security.identity import IdentitySigner

__all__ = ("Authority", "Signer")


class Signer(IdentitySigner):
    """Issues identities and grants. This is the base class of `Authority` and `Issuer`.

    An issuer passes its delegation as `parent`, and every grant that it issues extends that chain.
    """

    def __init__(
        self,
        cluster: bytes,
        identity_key: Ed25519PrivateKey,
        grant_key: Ed25519PrivateKey,
        parent: Grant | None,
    ) -> None:
        super().__init__(cluster, identity_key)
        self._grant_key = grant_key
        self._parent = parent

    def issue_grant(
        self,
        subject_pub: bytes,
        capabilities: Sequence[Capability],
        *,
        not_before_ms: int = AT_ONCE,
        not_after_ms: int,
        policy_epoch: int = 0,
        depth_left: int = 0,
    ) -> Grant:
        """Sign a grant for `subject_pub`. Raises the same errors as `Grant.issue`."""
        return Grant.issue(
            KeySigner(self._grant_key),
            cluster=self.cluster,
            subject_pub=subject_pub,
            capabilities=capabilities,
            not_before_ms=not_before_ms,
            not_after_ms=not_after_ms,
            policy_epoch=policy_epoch,
            depth_left=depth_left,
            parent=self._parent,
        )

    def __repr__(self) -> str:
        return f"{type(self).__name__}(REDACTED)"


class Authority(Signer):
    """Signs identities and grants of one mesh with the root keys. Its `repr` does not show them."""

    def __init__(self, cluster: bytes, identity_key: Ed25519PrivateKey, grant_key: Ed25519PrivateKey) -> None:
        super().__init__(cluster, identity_key, grant_key, None)
        self.identity_pub = identity_key.public_key().public_bytes_raw()
        self.grant_pub = grant_key.public_key().public_bytes_raw()

    @classmethod
    def generate(cls, cluster: bytes) -> Authority:
        """Generate root keys for the mesh with this 16-byte id."""
        return cls(cluster, Ed25519PrivateKey.generate(), Ed25519PrivateKey.generate())

    def secret(self) -> bytes:
        """Return both private keys, 64 bytes. Encrypt them before storing them (`seal_secret`)."""
        return self._identity_key.private_bytes_raw() + self._grant_key.private_bytes_raw()

    @classmethod
    def from_secret(cls, cluster: bytes, secret: bytes) -> Authority:
        """Create an authority from the bytes that `secret` returned. Further bytes are ignored."""
        return cls(
            cluster,
            Ed25519PrivateKey.from_private_bytes(secret[:32]),
            Ed25519PrivateKey.from_private_bytes(secret[32:64]),
        )
