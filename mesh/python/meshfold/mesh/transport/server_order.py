"""The order in which a node tries its servers.

The one on its own machine is first. Otherwise the loss of one machine would also disconnect the voter of another, and with it the majority.
"""

from __future__ import annotations

import random
import socket
from collections.abc import Sequence
from urllib.parse import urlsplit

__all__ = ("local_first",)


def local_first(urls: Sequence[str]) -> list[str]:
    """Return the URLs in random order, but those with an address or the name of this machine first. Nothing is looked up or sent."""
    return sorted(random.sample(urls, len(urls)), key=lambda url: not _is_local(url))


def _is_local(url: str) -> bool:
    try:
        host = urlsplit(url).hostname or ""
        if host.partition(".")[0] in ("localhost", socket.gethostname().lower().partition(".")[0]):
            return True
        family, kind, *_, address = socket.getaddrinfo(host, 0, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except (OSError, ValueError):
        return False
    return True
