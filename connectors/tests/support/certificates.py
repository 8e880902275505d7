"""An authority with a certificate for a server on the loopback, and one for a client."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from meshfold.connectors import Tls


class Certificates:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._key = rsa.generate_private_key(65_537, 2048)
        self.ca = folder / "ca.pem"
        self._issue("ca", self._key)
        self.server = self._issue("server", rsa.generate_private_key(65_537, 2048))
        self.client = self._issue("client", rsa.generate_private_key(65_537, 2048))

    def self_signed(self, name: str) -> Tls:
        """As the applications of OPC UA usually have."""
        return self._issue(name, rsa.generate_private_key(65_537, 2048), is_own_issuer=True)

    def _issue(self, name: str, key: rsa.RSAPrivateKey, *, is_own_issuer: bool = False) -> Tls:
        signer = key if is_own_issuer else self._key
        now = datetime.now(UTC)
        is_ca = name == "ca"
        names = [x509.IPAddress(ip_address("127.0.0.1")), x509.UniformResourceIdentifier(f"urn:{name}")]
        certificate = (
            x509.CertificateBuilder()
            .subject_name(x509.Name.from_rfc4514_string(f"CN={name}"))
            .issuer_name(x509.Name.from_rfc4514_string(f"CN={name}" if is_own_issuer else "CN=ca"))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + timedelta(days=30))
            .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
            .add_extension(
                x509.KeyUsage(True, True, True, True, False, signer is key, is_ca, False, False),
                critical=True,
            )
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
            )
            .sign(signer, hashes.SHA256())
        )
        pem = serialization.Encoding.PEM
        cert_file = self._folder / f"{name}.pem"
        key_file = self._folder / f"{name}-key.pem"
        cert_file.write_bytes(certificate.public_bytes(pem))
        key_file.write_bytes(
            key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        )
        return Tls(self.ca, cert_file, key_file)
