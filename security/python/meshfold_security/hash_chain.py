"""Hash chains, with which a node proves many times that it is alive at the cost of one signature.

The node hashes a random value repeatedly and signs the last hash, the anchor. It then reveals the values in
reverse order. Any peer can verify a value with a single hash, but only the node knows the next one (Lamport,
"Password Authentication with Insecure Communication", 1981).
"""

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
    """Return how many steps `link` comes after `known`, which is an anchor or an earlier link.

    Returns None if `link` is not a later link of the same chain.
    """
    for steps in range(1, LINKS_MAX + 1):
        link = sha256(DOMAIN + link).digest()
        if link == known:
            return steps
    return None
