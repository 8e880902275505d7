"""Encrypted backups that any voter can write, but only the holder of the root key can read.

The backup key is an X25519 key derived from the root key. Voters have only its public half, signed by the
root. A voter encrypts a backup to that key with HPKE and signs the result with its issuer. Because the root
has certified that issuer, the root key is enough to both verify and decrypt a backup. No host therefore needs
the root key. A majority does not sign a backup, because there would be none while the voters cannot decide,
which is when it matters.
"""

from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshfold_core.errors import FrameRejected
from meshfold_core.record_codec import Codec
from meshfold_security.authority import Authority
from meshfold_security.issuer import Issuer, IssuerCertificate
from meshfold_security.key_tree import unwrap, wrap
from meshfold_security.keys import verify

__all__ = ("SealedBackup", "backup_key_record")

KEY_DOMAIN: Final = b"MB1 backup key"
DOMAIN: Final = b"MB1 backup"
_SIGNED: Final = Codec("backup.signed_part", tuple[bytes, bytes, bytes])


def backup_key_record(root: Authority) -> bytes:
    """Return the public backup key of a mesh, followed by the root's signature."""
    public = _private_key(root).public_key().public_bytes_raw()
    return public + root.sign(KEY_DOMAIN, public)


def _private_key(root: Authority) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(
        HKDF(SHA256(), 32, root.cluster, KEY_DOMAIN).derive(root.secret())
    )


class SealedBackup(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """An encrypted and signed backup."""

    #: the root key, encrypted with its passphrase or key file. A restore decrypts it first
    sealed_root: bytes
    #: the certificate of the issuer that signed the backup
    certificate: bytes
    box: bytes
    #: the issuer's signature over the other fields
    signature: bytes

    @classmethod
    def seal(cls, content: bytes, key_record: bytes, issuer: Issuer, sealed_root: bytes) -> SealedBackup:
        """Encrypt and sign a backup.

        :raises FrameRejected: with reason `sig` if the root has not signed the key,
            because such a backup could never be decrypted
        """
        verify(issuer.certificate.root_pub, KEY_DOMAIN, key_record[:32], key_record[32:])
        # The certificate is bound to the box, so that no other issuer can pass the box off as its own.
        box = wrap(content, key_record[:32], DOMAIN + issuer.certificate.raw)
        fields = (sealed_root, issuer.certificate.raw, box)
        return cls(*fields, issuer.sign(DOMAIN, _SIGNED.encode(fields)))

    @classmethod
    def decode(cls, raw: bytes) -> SealedBackup:
        """Parse a backup. Nothing is verified yet.

        :raises FrameRejected: with reason `decode` if it is malformed
        """
        try:
            return _SEALED.decode(raw)
        except msgspec.MsgspecError as error:
            raise FrameRejected("decode", str(error)) from None

    def encode(self) -> bytes:
        """Return the backup as bytes."""
        return _SEALED.encode(self)

    def open(self, root: Authority) -> bytes:
        """Check that an issuer of this root has signed the backup, and return its content.

        The backup stays valid if the issuer has since been removed from the mesh.

        :raises FrameRejected: if the certificate or the signature is not valid,
            or the backup is for another key
        """
        certificate = IssuerCertificate.parse(self.certificate)
        certificate.verify(cluster=root.cluster, root_pub=root.identity_pub)
        signed = _SIGNED.encode((self.sealed_root, self.certificate, self.box))
        verify(certificate.identity_pub, DOMAIN, signed, self.signature)
        return unwrap(self.box, [_private_key(root)], DOMAIN + self.certificate, "the backup")


_SEALED: Final = Codec("backup.sealed", SealedBackup)
