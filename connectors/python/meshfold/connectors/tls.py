"""`Tls`: the certificates of a connector."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from pathlib import Path

from meshfold.core.errors import ConfigError

__all__ = ("Tls",)


@dataclass(frozen=True, slots=True)
class Tls:
    """PEM files, which are read for each connection. The certificate and the name of the peer are always verified.

    >>> from meshfold.connectors import Tls
    >>> Tls(ca="plant-ca.pem").cert is None
    True

    :param ca: the authorities to trust. None: those of the system
    :param cert: this side's certificate, and `key` its private key without a passphrase
    :raises ConfigError: if there is a key without a certificate
    """

    ca: Path | str | None = None
    cert: Path | str | None = None
    key: Path | str | None = None

    def __post_init__(self) -> None:
        if self.key is not None and self.cert is None:
            raise ConfigError("a key needs its certificate", fix="pass cert=, too", item="tls")

    def client_context(self) -> ssl.SSLContext:
        """Return the context for a connection to a server. Raises `OSError` if a file cannot be used."""
        context = ssl.create_default_context(cafile=self.ca)
        if self.cert is not None:
            context.load_cert_chain(self.cert, self.key, password="")
        return context
