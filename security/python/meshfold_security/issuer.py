"""Issuers, which sign identities and grants so that the root keys can stay offline.

An issuer is comparable to an intermediate certificate authority. The root's identity key signs a certificate
(IC1) for each issuer. Its layout, with sizes in bytes:

    magic 'IC' | version 1 | cluster 16 | identity_pub 32 | grant_pub 32 | join_pub 32 (X25519)
    | not_before 8 | not_after 8 (ms) | root_pub 32 | signature 64

A grant from an issuer is a chain whose first link is the delegation, which the root's grant key signed for
that issuer. The delegation has no expiry of its own. The certificate sets the issuer's initial validity
period, and the voters extend it (`meshfold_security.issuer_validity`).
"""

import hashlib
import struct
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.model.registry import Action
from meshfold_security.authority import Authority, Signer
from meshfold_security.capability import Capability
from meshfold_security.codec import Reader
from meshfold_security.derived_keys import EnrolKey
from meshfold_security.grant import NO_END, Grant
from meshfold_security.keys import check_ed25519_public, check_x25519_public, load_secret, save_secret, verify
from meshfold_security.root_chain import RootChain, RootKeys

__all__ = ("Issuer", "IssuerCertificate", "Trust")

DOMAIN: Final = b"IC1 issuer"
AUTHORITY_DOMAIN: Final = b"MF1 authority\0"
#: How many links may follow the delegation: one of the issuer,
#: and one of the node that received the issuer's grant.
DEPTH: Final = 2
CERTIFICATES_MAX: Final = 128
_FORM: Final = ">2sB16s32s32s32sQQ32s64s"
CERTIFICATE_BYTES: Final = struct.calcsize(_FORM)
EVERYTHING: Final = Action(sum(Action))


@dataclass(frozen=True, slots=True)
class IssuerCertificate:
    """The certificate of an issuer: its public keys and its initial validity period."""

    cluster: bytes
    identity_pub: bytes
    grant_pub: bytes
    join_pub: bytes
    not_before_ms: int
    not_after_ms: int
    root_pub: bytes
    raw: bytes

    @classmethod
    def parse(cls, raw: bytes) -> IssuerCertificate:
        """Parse a certificate. Call `verify` to check its signature.

        :raises FrameRejected: if the certificate is malformed or contains an unusable key
        """
        reader = Reader(raw)
        magic, version, cluster, identity, grant, join, before, after, root, _ = reader.unpack(_FORM)
        reader.end()
        if magic != b"IC" or version != 1:
            raise FrameRejected("magic" if magic != b"IC" else "version", "not the certificate of an issuer")
        check_ed25519_public(identity)
        check_ed25519_public(grant)
        check_x25519_public(join)
        return cls(cluster, identity, grant, join, before, after, root, raw)

    def verify(self, *, cluster: bytes, root_pub: bytes) -> None:
        """Check the mesh, the root and the signature. The caller checks the validity period.

        :raises FrameRejected: with reason `cluster`, `root` or `sig`
        """
        if self.cluster != cluster:
            raise FrameRejected("cluster", "the issuer belongs to another mesh")
        if self.root_pub != root_pub:
            raise FrameRejected("root", "the issuer belongs to another authority")
        verify(root_pub, DOMAIN, self.raw[:-64], self.raw[-64:])

    @classmethod
    def of_signer(
        cls, signed: bytes, domain: bytes, data: bytes, *, cluster: bytes, root_pub: bytes
    ) -> IssuerCertificate:
        """Check what `Issuer.sign_with_certificate` returned, and return the certificate.

        This does not check that the issuer's voter is still a member.

        :raises FrameRejected: if no issuer of this mesh has signed the data
        """
        certificate = cls.parse(signed[:-64])
        certificate.verify(cluster=cluster, root_pub=root_pub)
        verify(certificate.identity_pub, domain, data, signed[-64:])
        return certificate


@dataclass(frozen=True, slots=True)
class Trust:
    """What a node trusts: the root's two public keys, and the issuers that the root has certified."""

    cluster: bytes
    identity_root: bytes
    grant_root: bytes
    certificates: tuple[bytes, ...] = ()
    #: a `RootChain` that ends with these keys
    roots: bytes = b""

    @classmethod
    def of_signer(cls, credentials: bytes, grant_root: bytes) -> tuple[Trust, IssuerCertificate]:
        """Check `Issuer.credentials`. The caller must compare the `fingerprint` of the mesh.

        :raises FrameRejected: if they are malformed or invalid, or the chain ends with other keys
        """
        certificate = IssuerCertificate.parse(credentials[:CERTIFICATE_BYTES])
        chain = RootChain(credentials[CERTIFICATE_BYTES:])
        chain.verify(certificate.cluster)
        if chain and chain.last != (certificate.root_pub, grant_root):
            raise FrameRejected("root", "the issuer belongs to another authority")
        certificate.verify(cluster=certificate.cluster, root_pub=certificate.root_pub)
        return cls(certificate.cluster, certificate.root_pub, grant_root, roots=bytes(chain)), certificate

    @property
    def chain(self) -> RootChain:
        """The root keys that the mesh has had."""
        return RootChain(self.roots)

    @property
    def first_roots(self) -> RootKeys:
        """The keys with which the mesh was created."""
        return self.chain.first if self.roots else RootKeys(self.identity_root, self.grant_root)

    @property
    def authority_hash(self) -> bytes:
        """The hash of the mesh's id and its current root keys.

        Join tokens contain it, so a broker cannot substitute another authority.
        """
        return hashlib.sha256(AUTHORITY_DOMAIN + self.cluster + self.identity_root + self.grant_root).digest()

    @property
    def fingerprint(self) -> str:
        """32 hex digits that identify the mesh. They stay the same when its root keys are replaced."""
        return Trust(self.cluster, *self.first_roots).authority_hash[:16].hex()

    def with_roots(self, roots: bytes) -> Trust:
        """Merge an untrusted `RootChain`. If it replaces the root keys, the result has no issuers.

        :raises FrameRejected: if it is invalid, or does not continue what is known
        """
        if self.roots.startswith(roots):
            return self
        chain = RootChain(roots)
        chain.verify(self.cluster)
        if not chain.startswith(self.roots) or chain.first != self.first_roots:
            raise FrameRejected("root", "the root chain names another recovery key, or another mesh")
        certificates = self.certificates if chain.rotations == self.chain.rotations else ()
        return Trust(self.cluster, *chain.last, certificates, bytes(chain))

    def issuers(self) -> frozenset[bytes]:
        """Return the public keys that may sign identities.

        These are the root's key and the keys of all correctly signed certificates, including expired ones.
        """
        issuer_keys = {self.identity_root}
        for raw in self.certificates:
            try:
                certificate = IssuerCertificate.parse(raw)
                certificate.verify(cluster=self.cluster, root_pub=self.identity_root)
            except FrameRejected:
                continue
            issuer_keys.add(certificate.identity_pub)
        return frozenset(issuer_keys)

    def with_certificates(self, raws: Iterable[bytes]) -> Trust:
        """Return a copy that also contains these certificates.

        :raises FrameRejected: if a certificate is invalid,
            or with reason `limit` if there are more than 128 issuers
        """
        fresh = [raw for raw in dict.fromkeys(raws) if raw not in self.certificates]
        for raw in fresh:
            IssuerCertificate.parse(raw).verify(cluster=self.cluster, root_pub=self.identity_root)
        known = [*self.certificates, *fresh]
        if len(known) > CERTIFICATES_MAX:
            raise FrameRejected("limit", f"more than {CERTIFICATES_MAX} certificates of issuers")
        return replace(self, certificates=tuple(known))


class Issuer(Signer):
    """Signs identities and grants within the root's certificate and delegation.

    Its `repr` does not show its keys.
    """

    def __init__(
        self,
        identity_key: Ed25519PrivateKey,
        grant_key: Ed25519PrivateKey,
        enrol_key: EnrolKey,
        certificate: IssuerCertificate,
        delegation: Grant,
        roots: bytes = b"",
    ) -> None:
        super().__init__(certificate.cluster, identity_key, grant_key, delegation)
        self.enrol_key = enrol_key
        self.certificate = certificate
        self.delegation = delegation
        #: the `RootChain` as of its creation
        self.roots = RootChain(roots)

    @property
    def trust(self) -> Trust:
        """The root's public keys and this issuer's certificate, for the nodes of this mesh."""
        return Trust(
            self.cluster,
            self.certificate.root_pub,
            self.delegation.links[0].issuer_pub,
            (self.certificate.raw,),
            bytes(self.roots),
        )

    @property
    def credentials(self) -> bytes:
        """What another mesh needs to recognise it: its certificate, and after a rotation the root chain."""
        return self.certificate.raw + self.roots.if_rotated

    @classmethod
    def generate(
        cls,
        authority: Authority,
        *,
        not_before_ms: int,
        not_after_ms: int,
        enrol_key: EnrolKey | None = None,
        roots: bytes = b"",
    ) -> Issuer:
        """Generate the keys of a new issuer and certify them with the root's keys.

        :param enrol_key: that of the other issuers of the mesh, if it has any
        :param roots: the `RootChain` that ends with `authority`
        """
        identity = Ed25519PrivateKey.generate()
        grant = Ed25519PrivateKey.generate()
        enrol = enrol_key or EnrolKey.generate()
        grant_pub = grant.public_key().public_bytes_raw()
        body = struct.pack(
            _FORM[:-3],
            b"IC",
            1,
            authority.cluster,
            identity.public_key().public_bytes_raw(),
            grant_pub,
            enrol.join_pub,
            not_before_ms,
            not_after_ms,
            authority.identity_pub,
        )
        certificate = IssuerCertificate.parse(body + authority.sign(DOMAIN, body))
        delegation = authority.issue_grant(
            grant_pub, (Capability(EVERYTHING, ">"),), not_after_ms=NO_END, depth_left=DEPTH
        )
        return cls(identity, grant, enrol, certificate, delegation, roots)

    def sibling(self, authority: Authority, *, not_before_ms: int, not_after_ms: int) -> Issuer:
        """Generate an issuer with signing keys of its own, which opens the same join requests as this one."""
        return self.generate(
            authority,
            not_before_ms=not_before_ms,
            not_after_ms=not_after_ms,
            enrol_key=self.enrol_key,
            roots=self.roots,
        )

    def with_enrol_key(self, key: bytes) -> Issuer:
        """Return a copy of this issuer with a newer enrolment key.

        Do not save the copy, because its certificate still contains the original key.
        """
        return Issuer(
            self._identity_key, self._grant_key, EnrolKey(key), self.certificate, self.delegation, self.roots
        )

    def copy_of(self, grant: Grant) -> Grant:
        """Sign what another issuer has granted."""
        return self.issue_grant(
            grant.subject_pub,
            grant.capabilities,
            not_before_ms=grant.not_before_ms,
            not_after_ms=grant.not_after_ms,
            policy_epoch=grant.policy_epoch,
            depth_left=grant.links[-1].depth_left,
        )

    def sign_with_certificate(self, domain: bytes, data: bytes) -> bytes:
        """Return this issuer's certificate, followed by its signature of the data.

        See `IssuerCertificate.of_signer`.
        """
        return self.certificate.raw + self.sign(domain, data)

    def save(self, directory: Path) -> None:
        """Write the private keys to new files with mode 0600, and the certificate and the delegation."""
        for name, content in self.files().items():
            save_secret(directory / name, content)

    def files(self) -> dict[str, bytes]:
        """Return what `save` writes, by file name. It includes the private keys."""
        return {
            "identity.key": self._identity_key.private_bytes_raw(),
            "grant.key": self._grant_key.private_bytes_raw(),
            "enrol.key": self.enrol_key.raw,
            "certificate": self.certificate.raw,
            "delegation": self.delegation.raw,
            "roots": bytes(self.roots),
        }

    @classmethod
    def load(cls, directory: Path) -> Issuer:
        """Read an issuer that `save` wrote.

        :raises ConfigError: if a file is missing, damaged, or readable by other users
        """
        try:
            certificate = IssuerCertificate.parse((directory / "certificate").read_bytes())
            delegation = Grant.parse((directory / "delegation").read_bytes())
            roots = (directory / "roots").read_bytes() if (directory / "roots").exists() else b""
        except OSError as error:
            raise ConfigError(
                f"cannot read the mesh's issuer in {directory}: {error.strerror}",
                fix="run as the user that started the mesh",
                item=str(directory),
            ) from error
        except FrameRejected as error:
            raise ConfigError(f"the issuer in {directory} is damaged: {error}", item=str(directory)) from None
        return cls(
            Ed25519PrivateKey.from_private_bytes(load_secret(directory / "identity.key")),
            Ed25519PrivateKey.from_private_bytes(load_secret(directory / "grant.key")),
            EnrolKey(load_secret(directory / "enrol.key")),
            certificate,
            delegation,
            roots,
        )
