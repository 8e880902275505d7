"""Nonces that prove a request is recent, even if the clocks of sender and recipient disagree.

If the timestamp of a request is too far from the recipient's clock, the recipient responds with a nonce. The
sender retries with that nonce, which proves that the request is newer than the nonce. Nonces expire, so a
delayed request is rejected.
"""

import os
from typing import Final

__all__ = ("CLOCK_MS_MAX", "FreshnessNonce")

#: The largest difference between the clocks of sender and recipient, in either direction,
#: for events and heartbeats.
CLOCK_MS_MAX: Final = 60_000
#: How long a nonce is issued. After that, it is still accepted for the same length of time.
LIFE_MS: Final = 60_000
NONCE_BYTES: Final = 16


class FreshnessNonce:
    """The current and the previous nonce of a recipient. Times are ms of the monotonic clock."""

    def __init__(self) -> None:
        self._newest = self._before = b""
        self._made_ms = 0

    def current(self, now_ms: int) -> bytes:
        """Return the nonce to issue now."""
        age_ms = now_ms - self._made_ms
        if not self._newest or age_ms > LIFE_MS:
            self._before = self._newest if age_ms <= 2 * LIFE_MS else b""
            self._newest = os.urandom(NONCE_BYTES)
            self._made_ms = now_ms
        return self._newest

    def proves(self, nonce: bytes, now_ms: int) -> bool:
        """Return whether a request with this nonce was created within the last two minutes."""
        return nonce != b"" and nonce in (self.current(now_ms), self._before)
