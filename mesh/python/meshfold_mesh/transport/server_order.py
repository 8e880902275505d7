"""The order in which a node tries its servers.

The server on the node's own machine comes first. Otherwise, losing one machine could also disconnect the
voter on another machine, and the majority would be lost.
"""

import random
import socket
from collections.abc import Sequence
from urllib.parse import urlsplit

__all__ = ("is_local", "is_own_address", "local_first")


def local_first(urls: Sequence[str]) -> list[str]:
    """Return the URLs in random order, with those that name this machine first.

    This performs no DNS lookup and sends nothing.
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
    """Return whether `host` is an address of this machine.

    With `resolve`, it may be a host name, and the call blocks during the lookup.
    """
    try:
        flags = 0 if resolve else socket.AI_NUMERICHOST
        family, kind, *_, address = socket.getaddrinfo(host, 0, flags=flags)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError, ValueError:
        return False
    return True
