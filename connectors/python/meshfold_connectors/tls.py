"""The TLS configuration of a connector.

Certificates are read again for each connection, so a renewed certificate takes effect without a restart.
"""

import ssl
from dataclasses import dataclass

from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_core.errors import ConfigError

__all__ = ("Tls",)


@dataclass(frozen=True, slots=True)
class Tls:
    """The TLS certificates of a connector, as paths of PEM files.

    The files are read again for each connection. The peer's certificate and host name are always verified.

    >>> from meshfold.connectors import Tls
    >>> Tls(ca="plant-ca.pem").cert is None
    True

    :param ca: the certificate authorities to trust. None uses the system's trust store
    :param cert: this side's certificate
    :param key: the private key for `cert`, without a passphrase
    :raises ConfigError: if `key` is given without `cert`
    """

    ca: PathSetting | None = None
    cert: PathSetting | None = None
    key: PathSetting | None = None

    def __post_init__(self) -> None:
        if self.key is not None and self.cert is None:
            raise ConfigError("a key needs its certificate", fix="pass cert=, too", item="tls")

    def file_names(self) -> tuple[str | None, str | None, str | None]:
        """Return the names of `ca`, `cert` and `key` for a library that is about to read them.

        :raises OSError: if one is not a regular file
        """
        ca, cert, key = (
            None if given is None else AllowedPath.of(given).file_name()
            for given in (self.ca, self.cert, self.key)
        )
        return ca, cert, key

    def client_context(self) -> ssl.SSLContext:
        """Return the context for a connection to a server.

        Raises the same errors as `file_names`, and `OSError` if a file cannot be used.
        """
        ca, cert, key = self.file_names()
        context = ssl.create_default_context(cafile=ca)
        if cert is not None:
            context.load_cert_chain(cert, key, password="")
        return context
