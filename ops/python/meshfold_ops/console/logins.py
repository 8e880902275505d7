"""One-time login links, and the browser sessions that they create.

A browser sends its key in a header. It would send a cookie to every port of the host, and so to any other
local server.
"""

import hashlib
import secrets
from collections import deque
from typing import Final

__all__ = ("Logins",)

#: The maximum number of sessions. Another login evicts the oldest one.
SESSIONS_MAX: Final = 64


class Logins:
    """Exchanges the token of the current link for a session key. Each token works once."""

    def __init__(self) -> None:
        self.token = secrets.token_urlsafe(18)
        self._sessions: deque[bytes] = deque(maxlen=SESSIONS_MAX)

    def redeem(self, token: str) -> str | None:
        """Return a new session key and replace the token.

        Return None for any other token than the current one.
        """
        if _digest(token) != _digest(self.token):
            return None
        self.token = secrets.token_urlsafe(18)
        key = secrets.token_urlsafe(32)
        self._sessions.append(_digest(key))
        return key

    def knows(self, key: str) -> bool:
        """Whether the key belongs to a session."""
        return _digest(key) in self._sessions


def _digest(secret: str) -> bytes:
    """Hash a secret before it is compared, so that timing reveals nothing about it."""
    return hashlib.sha256(secret.encode()).digest()
