"""The names that links and other sites have in this mesh."""

from typing import Final

from meshfold_core.model.address import Address
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema

__all__ = (
    "LINKS_ELECTION",
    "LINK_PREFIX",
    "METADATA",
    "MIRRORS",
    "account_of",
    "address_of",
    "is_mirror",
    "mirror_of",
    "origin_of",
)

#: The name prefix of the nodes that may run this mesh's links. The leader of the links election runs them.
LINK_PREFIX: Final = "link-"
LINKS_ELECTION: Final = "links"
#: The suffix of an address that names the channel with only that route's metadata.
METADATA: Final = "#metadata"
#: The address prefix of the routes that were received from other sites.
MIRRORS: Final = "read.site"


def address_of(channel: str) -> str:
    """Return the address of the route that a channel carries."""
    return channel.removesuffix(METADATA)


def is_mirror(pattern: str) -> bool:
    """Return whether an address or pattern matches only routes from other sites."""
    return pattern.startswith(f"{MIRRORS}.")


def mirror_of(address: Address, site: str) -> Route[bytes]:
    """Return the mirror: the local route that stores the events of a remote site's route.

    A forwarded mirror keeps its name.
    """
    return Route(address if is_mirror(address.text) else address.at_site(site), Schema.bytes())


def origin_of(channel: str) -> str:
    """Return the site whose mirror a channel forwards, or an empty string for a route of its sender."""
    return address_of(channel).rpartition(".")[2] if is_mirror(channel) else ""


def account_of(address: str, node: str) -> str:
    """Return the quota account that a node uses for a route: its own, or `@SITE` for a mirror."""
    return "@" + address.rpartition(".")[2] if is_mirror(address) else node
