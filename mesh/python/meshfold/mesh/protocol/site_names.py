"""The names that another site has in this mesh."""

from __future__ import annotations

import re
from typing import Final

from meshfold.core import Address, Route, Schema
from meshfold.core.errors import ConfigError
from meshfold.core.model.address import TOKEN_BYTES_MAX, escape_token

__all__ = ("LINK_PREFIX", "METADATA", "address_of", "is_mirror", "link_node", "mirror_of")

#: Begins the names of the nodes that link this mesh to other sites.
LINK_PREFIX: Final = "link-"
#: Behind an address, it names the lane that has only the metadata of that route.
METADATA: Final = "#metadata"


def address_of(lane: str) -> str:
    """Return the address of the route that a lane carries."""
    return lane.removesuffix(METADATA)


def is_mirror(pattern: str) -> bool:
    """Return whether an address or a pattern is only about what came from another site."""
    return pattern.startswith(f"read.logical.{LINK_PREFIX}")


def link_node(site: str) -> str:
    """Return the name of the node that runs the link to a site.

    :raises ConfigError: if that is not the name of a site
    """
    if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,31}", site):
        raise ConfigError(
            f"{site!r} is not the name of a site", fix="use up to 32 of a-z, 0-9 and -", item="site"
        )
    return LINK_PREFIX + site


def mirror_of(address: Address, site: str) -> Route[bytes]:
    """Return the route that stores what a site sent of one of its routes. Grants on it decide who may read that.

    `press-4/oil/bar` of `oslo` is in `link-oslo/press-4/oil_2fbar`. Where that would be too long or ambiguous, the last token is a
    hash of the address. A mirror that a site forwards keeps its name.
    """
    if is_mirror(address.text):
        return Route(address, Schema.bytes())
    slash = escape_token("/")
    stream = address.family + slash + address.stream
    if len(stream) > TOKEN_BYTES_MAX or stream.count(slash) > 1 or address.short == address.text:
        stream = address.digest[:16].hex()
    return Route(Address("read", "logical", link_node(site), address.owner, stream, "meta"), Schema.bytes())
