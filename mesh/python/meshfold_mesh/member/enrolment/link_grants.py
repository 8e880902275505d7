"""The grants with which a node carries routes to other sites.

The rules give them to the nodes that may run the links.
"""

from collections.abc import Iterable

from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.rules.links import CARRYING
from meshfold_security import Grant
from meshfold_security.capability import pattern_covers

__all__ = ("carried", "carries", "selects")


def selects(patterns: Iterable[str], address: str) -> bool:
    """Return whether any pattern matches. A mirror matches only a pattern that explicitly names mirrors."""
    return any(
        pattern_covers(pattern, address) and is_mirror(pattern) == is_mirror(address) for pattern in patterns
    )


def carried(grants: Iterable[Grant]) -> list[str]:
    """Return the patterns of the routes that these grants allow to leave the site.

    A delegated grant never allows that.
    """
    marked = (grant for grant in grants if len(grant.links) == 2 and CARRYING in grant.capabilities)
    return [
        permission.pattern for grant in marked for permission in grant.capabilities if permission != CARRYING
    ]


def carries(grants: Iterable[Grant], address: str) -> bool:
    """Return whether these grants let a route leave the site."""
    return selects(carried(grants), address)
