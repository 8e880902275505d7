"""Hash chains: after one signature, a node can prove many times that it still runs.

The node hashes a random value again and again, and signs the last hash, the anchor. Later it reveals the
values in reverse order. Everybody can check a value with one hash, and nobody else can compute the next one
(Lamport, "Password Authentication with Insecure Communication", 1981).
"""

from __future__ import annotations

import os
from hashlib import sha256
from typing import Final

__all__ = ("LINKS_MAX", "HashChain", "steps_between")

DOMAIN: Final = b"MF1 pulse\0"
#: Links of a chain, without its anchor.
LINKS_MAX: Final = 48


class HashChain:
    """The links that are still secret."""

    def __init__(self) -> None:
        self._links = [os.urandom(32)]
        for _ in range(LINKS_MAX):
            self._links.append(sha256(DOMAIN + self._links[-1]).digest())
        self.anchor = self._links.pop()

    def __len__(self) -> int:
        return len(self._links)

    def reveal(self) -> bytes:
        """Return the next link.

        :raises IndexError: if none is left
        """
        return self._links.pop()


def steps_between(known: bytes, link: bytes) -> int | None:
    """Return how many links after an anchor or a known link this one comes.

    None if it is not a later one of that chain.
    """
    for steps in range(1, LINKS_MAX + 1):
        link = sha256(DOMAIN + link).digest()
        if link == known:
            return steps
    return None
