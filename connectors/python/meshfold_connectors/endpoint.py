"""URL validation for connectors.

An `Endpoint` never contains a password, so it is safe to include in error messages and logs.
"""

from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from meshfold_connectors.tls import Tls
from meshfold_core.errors import ConfigError

__all__ = ("Endpoint", "Reach")


class Reach(NamedTuple):
    """An external resource that a connector uses.

    :param effect: `connect` for a server, `devices`, `listen`, `files`, or `write` for a peer to which a
        source writes by itself. A gateway file of the rules gets `files` from the allow list of the machine,
        and the others only from a connection
    """

    effect: str
    target: str


class Endpoint(NamedTuple):
    """Where a connector connects."""

    scheme: str
    host: str
    port: int
    user: str | None
    path: str
    query: str
    #: None for plaintext
    tls: Tls | None

    @classmethod
    def parse(
        cls,
        url: str,
        ports: Mapping[str, int],
        tls: Tls | None = None,
        *,
        secure: str = "",
        has_query: bool = False,
    ) -> Endpoint:
        """Parse and validate a URL. Errors never include the URL, because it may contain a secret.

        :param ports: the default port of each scheme that is allowed
        :param secure: the scheme that uses TLS. Empty if `tls` alone decides
        :raises ConfigError: if it is invalid, has a password, or does not fit `tls`
        """
        form = " or ".join(f"{scheme}://HOST:PORT" for scheme in ports)
        try:
            parts = urlsplit(url)
            port = parts.port or ports[parts.scheme]
        except ValueError, KeyError, AttributeError:
            raise ConfigError("the URL is not valid", fix=f"write {form}", item="url") from None
        if parts.password is not None or "@" in parts.path + parts.query + parts.fragment:
            raise ConfigError(
                "the URL has a password", fix="remove it from the URL, and pass it as `password`", item="url"
            )
        if parts.scheme not in ports or not parts.hostname or "," in parts.netloc or parts.fragment:
            raise ConfigError("the URL is not valid", fix=f"write {form}", item="url")
        if parts.query and not has_query:
            raise ConfigError("the URL has options", fix="pass them as settings of the connector", item="url")
        if secure and tls is not None and parts.scheme != secure:
            raise ConfigError(f"{parts.scheme}:// does not use tls", fix=f"write {secure}://", item="url")
        user = unquote(parts.username) if parts.username else None
        tls = tls or (Tls() if parts.scheme == secure else None)
        return cls(parts.scheme, parts.hostname, port, user, parts.path, parts.query, tls)

    @property
    def address(self) -> str:
        """`host:port`."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def reach(self) -> Reach:
        """This endpoint, for the attribute `reaches` of a connector."""
        return Reach("connect", self.address)
