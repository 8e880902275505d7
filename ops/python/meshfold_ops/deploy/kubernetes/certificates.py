"""The hook of the chart that creates the CA of the NATS servers, and issues their certificate.

Only the hook may read the Secret of the CA. Both Secrets have the entries that cert-manager uses.
"""

import ipaddress
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from meshfold_core.errors import ConfigError
from meshfold_ops.deploy.kubernetes import api
from meshfold_ops.deploy.kubernetes.pod import log

__all__ = ("create_ca", "issue_certificate")

#: The hook runs only when the release is applied, and a release may be left alone for years.
CERTIFICATE_LIFETIME: Final = timedelta(days=3650)
CA_LIFETIME: Final = 3 * CERTIFICATE_LIFETIME
CLOCK_SKEW: Final = timedelta(days=1)


def create_ca(ca_secret: str, tls_secret: str) -> None:
    """Create the CA, unless it exists, or the servers have a certificate of an earlier one. Idempotent.

    :raises ConfigError: if the Kubernetes API fails
    """
    if api.read_secret(ca_secret) or api.read_secret(tls_secret):
        return
    key = ec.generate_private_key(ec.SECP256R1())
    builder = _builder("Meshfold NATS CA", key, is_ca=True).issuer_name(_name("Meshfold NATS CA"))
    api.update_secret(ca_secret, _entries(builder.sign(key, hashes.SHA256()), key))
    api.make_immutable(ca_secret)
    log.info("stored a new CA in the Secret %s", ca_secret)


def issue_certificate(ca_secret: str, tls_secret: str, *hosts: str) -> None:
    """Issue the servers' certificate if it is missing, has other hosts or another CA, or is half expired.

    :param hosts: DNS names and IP addresses
    :raises ConfigError: if that needs the CA and it is missing or unusable, or the Kubernetes API fails
    """
    names = list(map(_alternative_name, dict.fromkeys(hosts)))
    authority = api.read_secret(ca_secret)
    present = api.read_secret(tls_secret)
    has_same_ca = not authority or authority.get("tls.crt") == present.get("ca.crt")
    if has_same_ca and _is_current(present.get("tls.crt", b""), names):
        return
    ca, ca_key = _load_ca(authority, ca_secret)
    key = ec.generate_private_key(ec.SECP256R1())
    # A server also presents it as a client, to the other servers.
    usages = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    certificate = (
        _builder("Meshfold NATS server", key, is_ca=False)
        .issuer_name(ca.subject)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), False)
        .add_extension(x509.SubjectAlternativeName(names), False)
        .add_extension(usages, False)
        .sign(ca_key, hashes.SHA256())
    )
    api.update_secret(tls_secret, _entries(certificate, key) | {"ca.crt": authority["tls.crt"]})
    log.info("stored a certificate for %s in the Secret %s", ", ".join(hosts), tls_secret)


def _load_ca(
    entries: dict[str, bytes], secret: str
) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey]:
    unusable = ConfigError(
        f"the Secret {secret} has no usable CA, and the nodes would not trust a new one",
        fix=f"create it from your copy: kubectl create secret tls {secret} --cert ca.crt --key ca.key",
        item=secret,
    )
    try:
        certificate = x509.load_pem_x509_certificate(entries["tls.crt"])
        key = serialization.load_pem_private_key(entries["tls.key"], None)
    except KeyError, TypeError, ValueError:
        raise unusable from None
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise unusable
    return certificate, key


def _is_current(pem: bytes, names: list[x509.GeneralName]) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        present = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound:
        return False
    remaining = certificate.not_valid_after_utc - datetime.now(UTC)
    return set(present) == set(names) and remaining > CERTIFICATE_LIFETIME / 2


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(subject: str, key: ec.EllipticCurvePrivateKey, *, is_ca: bool) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(_name(subject))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + (CA_LIFETIME if is_ca else CERTIFICATE_LIFETIME))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), True)
        .add_extension(usage, True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    )


def _entries(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> dict[str, bytes]:
    pem = serialization.Encoding.PEM
    return {
        "tls.crt": certificate.public_bytes(pem),
        "tls.key": key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    }
