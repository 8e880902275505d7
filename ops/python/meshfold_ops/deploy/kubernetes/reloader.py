"""The sidecar of a NATS server, which makes it load a renewed certificate. Its clients stay connected."""

import math
import os
import signal
import socket
import ssl
import time
from pathlib import Path
from typing import Final

from cryptography import x509

from meshfold_core.errors import ConfigError
from meshfold_ops.deploy.kubernetes.pod import log

__all__ = ("Reloader",)

TIMEOUT_S: Final = 10.0
GREETING_BYTES_MAX: Final = 64 * 1024
#: How long Kubernetes may take to update the file of a changed Secret.
PROPAGATION_S: Final = 300.0


class Reloader:
    """Compares the certificate that the server of this pod presents with that in its configuration folder."""

    def __init__(self, folder: Path, pid_file: Path, port: int) -> None:
        self._folder = folder
        self._pid_file = pid_file
        self._port = port
        self._presented: x509.Certificate | None = None
        self._loaded_accounts = b""
        self._reloaded_at = -math.inf

    def step(self) -> None:
        """Make the server reload its configuration if that is needed.

        :raises ConfigError: until the server presents the certificate; the caller tries again
        """
        try:
            wanted = x509.load_pem_x509_certificate((self._folder / "tls.crt").read_bytes())
            accounts = (self._folder / "accounts.conf").read_bytes()
            if wanted != self._presented:
                self._presented = self._fetch()
                log.info("the server's certificate expires at %s", self._presented.not_valid_after_utc)
            # A reload also replaces the accounts, and their file may have lacked the newest revocations.
            is_recent = time.monotonic() < self._reloaded_at + PROPAGATION_S
            if wanted != self._presented or (is_recent and accounts != self._loaded_accounts):
                os.kill(int(self._pid_file.read_text()), signal.SIGHUP)
                self._loaded_accounts = accounts
                self._reloaded_at = time.monotonic()
        except (OSError, ValueError) as error:
            raise ConfigError(f"cannot check the certificate of the server: {error}") from error
        if wanted != self._presented:
            raise ConfigError(
                "the server has not loaded the new certificate yet",
                fix="if this continues, read the log of the container nats",
            )

    def _fetch(self) -> x509.Certificate:
        # Nothing is sent over this connection, and the certificate may have expired.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with socket.create_connection(("127.0.0.1", self._port), TIMEOUT_S) as plain:
            with plain.makefile("rb") as greeting:
                greeting.readline(GREETING_BYTES_MAX)
            with context.wrap_socket(plain) as encrypted:
                return x509.load_der_x509_certificate(encrypted.getpeercert(binary_form=True) or b"")
