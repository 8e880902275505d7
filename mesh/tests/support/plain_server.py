"""A NATS server that knows nothing of a mesh, and certificates for it."""

import asyncio
import datetime
import ipaddress
import subprocess
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from meshfold_mesh.transport.broker import find_server, guarded


class PlainServer:
    """A nats-server without operator mode, from a configuration of the test's own."""

    def __init__(self, folder: Path, config: str, port: int = -1) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        path = folder / "own.conf"
        path.write_text(f'listen: "127.0.0.1:{port}"\nports_file_dir: "{folder}"\n{config}')
        self.process = subprocess.Popen(
            guarded(find_server(), "-c", str(path)), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        self._ports = folder / f"nats-server_{self.process.pid}.ports"

    async def port(self, of: str = "nats") -> int:
        """Where it listens, once it does."""
        import json

        while True:
            assert self.process.poll() is None
            try:
                return int(json.loads(self._ports.read_text())[of][0].rpartition(":")[2])
            except OSError, ValueError:
                await asyncio.sleep(0)

    def stop(self) -> None:
        """End it."""
        self.process.terminate()
        self.process.wait()


def write_pair(
    folder: Path, name: str, issuer: Any = None, *, address: str = "127.0.0.1", ended_days: int = -1
) -> Any:
    """Make a key and a certificate for the address, signed by `issuer` or itself;
    it ended so many days ago.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    now = datetime.datetime.now(datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer[0].subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=ended_days + 2))
        .not_valid_after(now - datetime.timedelta(days=ended_days))
        .add_extension(x509.BasicConstraints(ca=issuer is None, path_length=None), critical=True)
    )
    # Python 3.13 and newer refuse certificates that lack the extensions of RFC 5280.
    signer = issuer[1] if issuer else key
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), False
    )
    builder = builder.add_extension(
        x509.KeyUsage(True, False, False, False, False, issuer is None, False, False, False), True
    )
    if issuer:
        names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))])
        builder = builder.add_extension(names, critical=False)
    certificate = builder.sign(signer, hashes.SHA256())
    (folder / f"{name}.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    (folder / f"{name}.key").write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    )
    return certificate, key
