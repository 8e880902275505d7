"""The certificates with which a client connects.

Replaced files are used from the next connect on.
"""

import ssl
from pathlib import Path

from meshfold_core.errors import ConfigError
from meshfold_core.logs import get_logger

__all__ = ("TlsFiles",)

_log = get_logger("meshfold.mesh.transport")


class TlsFiles:
    """The files of a TLS client. The certificate and the name of the server are always checked.

    :param ca: file with the authorities to trust, instead of the system's
    :param cert: file with this client's certificate, whose key is in `key`
    :raises ConfigError: if a file cannot be used
    """

    def __init__(
        self, ca: str | Path | None = None, cert: str | Path | None = None, key: str | Path | None = None
    ) -> None:
        self.ca = ca
        self._cert = cert
        self._key = key
        self._contents = self._read()
        self._context = self._load()

    def with_default_ca(self, ca: Path) -> TlsFiles:
        """Return these files, with `ca` unless they have one. Raises the same errors as the constructor."""
        return self if self.ca else TlsFiles(ca, self._cert, self._key)

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for the next connection.

        If the files are unusable, for example while a key and its certificate are being replaced, the
        previous context is returned.
        """
        contents = self._read()
        if contents != self._contents:
            self._contents = contents
            try:
                self._context = self._load()
            except ConfigError as error:
                _log.warning("the earlier TLS files stay in use: %s", error)
        return self._context

    def certificate_period_s(self) -> tuple[int, int] | None:
        """Return the validity period of the client certificate on disk, as Unix times in seconds.

        Return None if there is no certificate.
        """
        if self._cert is None:
            return None
        from cryptography import x509

        try:
            certificate = x509.load_pem_x509_certificate(Path(self._cert).read_bytes())
        except OSError, ValueError:
            return None
        return int(certificate.not_valid_before_utc.timestamp()), int(
            certificate.not_valid_after_utc.timestamp()
        )

    def _read(self) -> list[bytes]:
        """The contents of the files; empty if one cannot be read."""
        try:
            return [
                Path(path).read_bytes()
                for path in (self.ca, self._cert, self._key)
                if path and Path(path).is_file()
            ]
        except OSError:
            return []

    def _load(self) -> ssl.SSLContext:
        for path in (self.ca, self._cert, self._key):
            if path is not None and not Path(path).is_file():
                raise ConfigError(f"no file {path}", item=str(path))
        try:
            context = ssl.create_default_context(cafile=str(self.ca) if self.ca else None)
            if self._cert is not None:
                context.load_cert_chain(str(self._cert), str(self._key) if self._key else None)
        except (ssl.SSLError, OSError) as error:
            raise ConfigError(
                f"TLS files cannot be used: {error}", item=str(self._cert or self.ca)
            ) from error
        return context
