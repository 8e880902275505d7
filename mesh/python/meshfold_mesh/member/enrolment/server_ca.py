"""The CA of the NATS servers, which a join token carries to the state directory of a new node."""

import re
from pathlib import Path
from typing import Final

from meshfold_core.logs import get_logger
from meshfold_mesh.base.files import read_named
from meshfold_mesh.transport import TlsFiles

__all__ = ("SERVER_CA_FILE", "ca_for_token", "with_saved_ca")

SERVER_CA_FILE: Final = "nats-ca.crt"
FILE_BYTES_MAX: Final = 4 * 1024 * 1024
TOKEN_CA_BYTES_MAX: Final = 8192
_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----")

_log = get_logger("meshfold.mesh")


def ca_for_token(tls: TlsFiles | None) -> bytes:
    """Return the certificates that a token carries. Keys in the same file are left out.

    :raises ConfigError: if the file cannot be read
    """
    if tls is None or tls.ca is None:
        return b""
    certificates = b"\n".join(_CERTIFICATE.findall(read_named(Path(tls.ca), FILE_BYTES_MAX, "ca")))
    if len(certificates) > TOKEN_CA_BYTES_MAX:
        _log.warning("%s is too large for a token, so set NATS_CA on the new node", tls.ca)
        return b""
    return certificates


def with_saved_ca(tls: TlsFiles | None, folder: Path, url: str) -> TlsFiles | None:
    """Return the TLS files for a URL, with the CA of a state directory unless the settings name one.

    :raises ConfigError: if its file cannot be used
    """
    saved = folder / SERVER_CA_FILE
    if "tls://" not in url or not saved.exists():
        return tls
    return TlsFiles(saved) if tls is None else tls.with_default_ca(saved)
