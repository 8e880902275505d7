"""The names that links and other sites have in this mesh."""

from __future__ import annotations

from typing import Final

from meshfold_core.model.address import Address
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema

__all__ = (
    "LINKS_ELECTION",
    "LINK_PREFIX",
    "METADATA",
    "MIRRORS",
    "SPANS",
    "account_of",
    "address_of",
    "is_mirror",
    "mirror_of",
)

#: Begins the names of the nodes that may run the links of this mesh. The one that leads this election does.
LINK_PREFIX: Final = "link-"
LINKS_ELECTION: Final = "links"
#: Behind an address, it names the channel that has only the metadata of that route.
METADATA: Final = "#metadata"
#: Where the addresses of the routes that other sites have sent begin.
MIRRORS: Final = "read.site"
#: The durable route on which a site sends its spans.
SPANS: Final = Address.parse("link-spans/trace/spans")


def address_of(channel: str) -> str:
    """Return the address of the route that a channel carries."""
    return channel.removesuffix(METADATA)


def is_mirror(pattern: str) -> bool:
    """Return whether an address or a pattern is only about what came from another site."""
    return pattern.startswith(f"{MIRRORS}.")


def mirror_of(address: Address, site: str) -> Route[bytes]:
    """Return the route that stores what a site sent of one of its routes.

    A mirror that a site forwards keeps its name.
    """
    return Route(address if is_mirror(address.text) else address.at_site(site), Schema.bytes())


def account_of(address: str, node: str) -> str:
    """Return whose quota of the store a node uses for a route:
    its own, or `@SITE` for what another site has sent.
    """
    return "@" + address.rpartition(".")[2] if is_mirror(address) else node
