"""URL validation for connectors.

An `Endpoint` never contains a password, so it is safe to include in error messages and logs.
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import SplitResult, unquote, unquote_plus, urlsplit

from meshfold_connectors.tls import Tls
from meshfold_core.browser_checks import is_loopback
from meshfold_core.errors import ConfigError

__all__ = ("Endpoint", "Reach")

_PASSWORD_FIX: Final = "remove it from the URL, and pass it as `password`"
#: A value in a query is taken for a key if it has such a name, or this length.
_KEY_NAME: Final = re.compile(r"key|token|secret|sig|pass|pwd|auth|code|appid", re.IGNORECASE)
KEY_CHARS_MIN: Final = 16
#: A shorter value would be redacted from other words.
NAMED_KEY_CHARS_MIN: Final = 4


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
        :param secure: the schemes that use TLS, separated by spaces. Empty if `tls` alone decides
        :raises ConfigError: if it is invalid, has a password, or does not fit `tls`
        """
        form = " or ".join(f"{scheme}://HOST:PORT" for scheme in ports)
        try:
            parts = urlsplit(url)
            port = parts.port or ports[parts.scheme]
        except ValueError, KeyError, AttributeError:
            raise ConfigError("the URL is not valid", fix=f"write {form}", item="url") from None
        if parts.password is not None:
            raise ConfigError("the URL has a password", fix=_PASSWORD_FIX, item="url")
        if _may_hide_password(parts):
            fix = f"{_PASSWORD_FIX}. Write any other @ as %40"
            raise ConfigError("the URL has a password, or an @ that looks like its end", fix=fix, item="url")
        if parts.scheme not in ports or not parts.hostname or "," in parts.netloc or parts.fragment:
            raise ConfigError("the URL is not valid", fix=f"write {form}", item="url")
        if parts.query and not has_query:
            raise ConfigError("the URL has options", fix="pass them as settings of the connector", item="url")
        if secure and tls is not None and parts.scheme not in secure.split():
            fix = f"write {' or '.join(f'{scheme}://' for scheme in secure.split())}"
            raise ConfigError(f"{parts.scheme}:// does not use tls", fix=fix, item="url")
        user = unquote(parts.username) if parts.username else None
        tls = tls or (Tls() if parts.scheme in secure.split() else None)
        return cls(parts.scheme, parts.hostname, port, user, parts.path, parts.query, tls)

    def require_encryption(self, *secrets: object, insecure: bool) -> None:
        """Raise `ConfigError` if a secret other than None would leave this machine without TLS."""
        has_secret = any(secret is not None for secret in secrets)
        if has_secret and self.tls is None and not insecure and not is_loopback(self.host):
            fix = "use TLS, or set `insecure` if you trust the network"
            raise ConfigError(f"the login would reach {self.address} in plaintext", fix=fix, item="tls")

    @property
    def query_keys(self) -> list[str]:
        """The values of the query that look like keys, as they are written and decoded."""
        pairs = (pair.partition("=") for pair in self.query.split("&"))
        return [
            spelling
            for name, _, value in pairs
            if "{" not in value
            and len(value) >= (NAMED_KEY_CHARS_MIN if _KEY_NAME.search(name) else KEY_CHARS_MIN)
            for spelling in (value, unquote_plus(value))
        ]

    @property
    def address(self) -> str:
        """`host:port`."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def reach(self) -> Reach:
        """This endpoint, for the attribute `reaches` of a connector."""
        return Reach("connect", self.address)


def _may_hide_password(parts: SplitResult) -> bool:
    """A password that begins with digits and a slash looks like a port, and the rest of it like a path."""
    names = (pair.partition("=")[0] for pair in parts.query.split("&"))
    return parts.port is not None and "@" in "".join((parts.path, *names, parts.fragment))
