"""The credentials that a node was given as files: a TLS certificate, and a login for a NATS server.

Meshfold does not renew them; that is up to the node's operator.
"""

import contextlib
from collections.abc import Iterator
from typing import Final, NamedTuple

from meshfold_core.errors import ConfigError
from meshfold_mesh.member.context import Context
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.transport.login import jwt_expiry_s, jwt_issued_s
from meshfold_security.identity import utc

__all__ = ("OwnFile", "own_files")

#: Warn this long before expiry, or in the last sixth of the lifetime if that is later. Tools typically renew
#: after two thirds.
WARN_MS: Final = 14 * 86_400_000
WARN_PARTS: Final = 6


class OwnFile(NamedTuple):
    """A credential that expires. Times are Unix times in milliseconds."""

    #: its key in `Report.connection_ends_ms`
    kind: str
    name: str
    begins_ms: int
    ends_ms: int

    def problems(self, node: str, now_ms: int) -> Iterator[Problem]:
        """Yield a warning if it should have been replaced by now."""
        if self.ends_ms - now_ms < min(WARN_MS, (self.ends_ms - self.begins_ms) // WARN_PARTS):
            text = f"{node}: its {self.name} expires at {utc(self.ends_ms)}"
            fix = "replace the file; the node reads it at its next connect"
            yield Problem(ProblemKind.EXPIRING, node, self.kind, text, fix, "warning")


def own_files(context: Context) -> Iterator[OwnFile]:
    """Yield the credentials that are currently readable and have an expiry."""
    period_s = context.tls.certificate_period_s() if context.tls is not None else None
    if period_s is not None:
        yield OwnFile("tls_certificate", "TLS certificate", period_s[0] * 1000, period_s[1] * 1000)
    jwt = ""
    with contextlib.suppress(ConfigError):
        if context.login is not None and context.login.jwt is not None:
            jwt = context.login.jwt()
    if (expires_s := jwt_expiry_s(jwt)) is not None:
        yield OwnFile(
            "nats_credentials", "login from a creds file", jwt_issued_s(jwt) * 1000, expires_s * 1000
        )
