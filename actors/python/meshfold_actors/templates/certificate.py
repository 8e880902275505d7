"""The TLS certificate of `http_listen`, which is reloaded on change so that renewals need no restart."""

import ssl
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from meshfold_core.errors import EffectDenied

if TYPE_CHECKING:
    from meshfold_core.model.problems import Problems

__all__ = ("Certificate",)


class Certificate:
    """A certificate that reloads itself.

    The constructor raises `OSError` if the files cannot be used. A later failure is reported as a problem,
    and the last good certificate stays in use.

    :param files: returns the paths of the certificate and of its key
    """

    def __init__(self, files: Callable[[], list[Path]], problems: Problems) -> None:
        self._files = files
        self._problems = problems
        self._versions: list[tuple[Path, int]] = []
        self._load()

    def _load(self) -> None:
        versions = [(path, path.stat().st_mtime_ns) for path in self._files()]
        if versions != self._versions:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            # Without a password, OpenSSL would ask for one on the terminal.
            context.load_cert_chain(versions[0][0], versions[1][0], password="")
            context.sni_callback = self._select
            self._context = context
            self._versions = versions

    def context(self) -> ssl.SSLContext:
        """Return a context for a server. Each handshake on it uses the newest certificate."""
        return self._context

    def _select(self, connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, context: object) -> None:
        """OpenSSL calls this in each handshake, even if the client names no server."""
        try:
            self._load()
        except (OSError, EffectDenied) as error:
            text = f"the certificate cannot be read again: {error}"
            self._problems.report("certificate", text, fix="provide a matching certificate and key")
        else:
            self._problems.clear("certificate")
        connection.context = self._context
