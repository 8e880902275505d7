"""The order in which a node tries its servers.

The one on its own machine is first. Otherwise the loss of one machine would also disconnect the voter of
another, and with it the majority.
"""

from __future__ import annotations

import random
import socket
from collections.abc import Sequence
from urllib.parse import urlsplit

__all__ = ("is_local", "is_own_address", "local_first")


def local_first(urls: Sequence[str]) -> list[str]:
    """Return the URLs in random order, but those with an address or the name of this machine first.

    Nothing is looked up or sent.
    """
    return sorted(random.sample(urls, len(urls)), key=lambda url: not is_local(url))


def is_local(url: str) -> bool:
    """Whether a URL has an address or the name of this machine."""
    try:
        host = urlsplit(url).hostname or ""
    except ValueError:
        return False
    names = ("localhost", socket.gethostname().lower().partition(".")[0])
    return host.partition(".")[0] in names or is_own_address(host)


def is_own_address(host: str, *, resolve: bool = False) -> bool:
    """Whether this machine has an address.

    With `resolve` it may be a name, and the call blocks while that is looked up.
    """
    try:
        flags = 0 if resolve else socket.AI_NUMERICHOST
        family, kind, *_, address = socket.getaddrinfo(host, 0, flags=flags)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except (OSError, ValueError):
        return False
    return True
