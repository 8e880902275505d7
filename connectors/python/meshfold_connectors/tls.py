"""The TLS configuration of a connector.

Certificates are read again for each connection, so a renewed certificate takes effect without a restart.
"""

import re
import ssl
from dataclasses import dataclass
from typing import Any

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
    :param server_name: the name that the server's certificate has, if the URL has another, such as an address
        or a tunnel. It is also sent in the handshake (SNI). Kafka and OPC UA do not support it
    :raises ConfigError: if `key` is given without `cert`
    """

    ca: PathSetting | None = None
    cert: PathSetting | None = None
    key: PathSetting | None = None
    server_name: str | None = None

    def __post_init__(self) -> None:
        if self.key is not None and self.cert is None:
            raise ConfigError("a key needs its certificate", fix="pass cert=, too", item="tls")
        if self.server_name is not None and not re.fullmatch(r"[\w:][-\w.:]{0,252}", self.server_name):
            raise ConfigError(f"{self.server_name!r:.100} is not the name of a server", item="tls")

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
        if self.server_name is not None:
            _use_name(context, self.server_name)
        return context


def _use_name(context: ssl.SSLContext, name: str) -> None:
    """Replace the host name that a library passes, because most have no setting for it."""
    wrap_socket = context.wrap_socket
    wrap_bio = context.wrap_bio

    def named_socket(sock: Any, **options: Any) -> ssl.SSLSocket:
        options["server_hostname"] = name
        return wrap_socket(sock, **options)

    def named_bio(incoming: Any, outgoing: Any, *_: object, **options: Any) -> ssl.SSLObject:
        options["server_hostname"] = name
        return wrap_bio(incoming, outgoing, **options)

    vars(context).update(wrap_socket=named_socket, wrap_bio=named_bio)
