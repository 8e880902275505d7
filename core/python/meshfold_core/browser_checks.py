"""What a server of web pages does against other sites that are open in the same browser.

With DNS rebinding, another site points its own name at the server, so that the browser lets it read the
responses. Only the `Host` header reveals that.
"""

import ipaddress
from collections.abc import Sequence
from urllib.parse import urlsplit

__all__ = ("host_name", "is_ip_address", "is_loopback", "page_headers")


def host_name(authority: str) -> str:
    """Return the host of `HOST:PORT` in lower case, or an empty string if it is not valid.

    The port is ignored, because a tunnel may change it.
    """
    try:
        return urlsplit(f"//{authority}").hostname or ""
    except ValueError:
        return ""


def is_ip_address(host: str) -> bool:
    """Return whether a host is an address instead of a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return whether a host name or address is only reachable from this machine."""
    return host == "localhost" or (is_ip_address(host) and ipaddress.ip_address(host).is_loopback)


def page_headers(*policy: str, framed_by: Sequence[str] = ()) -> dict[str, str]:
    """Return the security headers of a page.

    :param policy: further directives of its content security policy
    :param framed_by: the origins that may show it in a frame
    """
    ancestors = " ".join(framed_by) or "'none'"
    return {
        "content-security-policy": "; ".join((*policy, f"frame-ancestors {ancestors}")),
        "x-content-type-options": "nosniff",
        "referrer-policy": "no-referrer",
    }
