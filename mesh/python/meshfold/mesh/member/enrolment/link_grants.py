"""The grants of a node that links this mesh to another site.

Such a grant has two capabilities. The first is about routes: with REPLAY_READ the node may fetch their sealed frames. The second
names the link's invitation, and so decides for whom the voters encrypt keys. The voters renew it until it is revoked.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from meshfold.core.model.registry import Action
from meshfold.mesh.protocol.site_names import is_mirror
from meshfold.security import Capability, Grant
from meshfold.security.capability import pattern_covers

__all__ = ("carried", "carries", "is_link_grant", "link_capabilities", "selects")

_INVITATIONS: Final = "state.internal.invitations."


def selects(patterns: Iterable[str], address: str) -> bool:
    """Return whether a pattern matches. What came from another site needs a pattern that names that site."""
    return any(
        pattern_covers(pattern, address) and is_mirror(pattern) == is_mirror(address) for pattern in patterns
    )


def link_capabilities(
    invitation: str, routes: Iterable[str], accept: Iterable[str], *, blind: bool
) -> list[tuple[Capability, Capability]]:
    """Return the capabilities of one grant for each pattern, so that each can be revoked alone."""
    # The keys of a mirror only reveal the sealed frames in it.
    forwarding = Action.REPLAY_READ | Action.META_READ | Action.PAYLOAD_OPEN
    sending = Action.REPLAY_READ if blind else Action.REPLAY_READ | Action.META_READ
    rights = [Capability(forwarding if is_mirror(pattern) else sending, pattern) for pattern in routes]
    rights += [Capability(Action.OWN, pattern) for pattern in accept if is_mirror(pattern)]
    return [(right, Capability(Action.REPLAY_READ, f"{_INVITATIONS}{invitation}.>")) for right in rights]


def is_link_grant(grant: Grant, invitation: str = "") -> bool:
    """Return whether an issuer gave a grant to a link: that of one invitation, or any."""
    return len(grant.links) == len(grant.capabilities) == 2 and grant.capabilities[1].pattern.startswith(
        _INVITATIONS + invitation
    )


def carried(grants: Iterable[Grant], invitation: str = "") -> list[str]:
    """Return the patterns of the routes that these grants let leave the site."""
    rights = (grant.capabilities[0] for grant in grants if is_link_grant(grant, invitation))
    return [right.pattern for right in rights if right.actions & Action.REPLAY_READ]


def carries(grants: Iterable[Grant], address: str, invitation: str = "") -> bool:
    """Return whether these grants let a route leave the site."""
    return selects(carried(grants, invitation), address)
