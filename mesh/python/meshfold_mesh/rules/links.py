"""The capabilities that a table of `[links]` gives the link nodes, and how a plan describes them."""

from collections.abc import Iterator
from typing import Final

from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.link_table import SITE, LinkTable, for_all_sites
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.rules.verbs import EVENTS, route_pattern, spell
from meshfold_security.capability import Capability

__all__ = ("CARRYING", "carrying_permissions", "link_pattern", "link_phrases", "serving_permissions")

#: Marks a grant whose other capabilities let routes leave the site.
CARRYING: Final = Capability(Action.REPLAY_READ, "state.internal.invitations.>")
#: Replaces `{site}` while a route is validated.
_SOME_SITE: Final = "x0site0x"


def link_pattern(route: str, start: str = EVENTS) -> str:
    """Return the pattern of a route in a table of `[links]`. Raises the same errors as `route_pattern`."""
    return route_pattern(route.replace(SITE, _SOME_SITE), start).replace(_SOME_SITE, SITE)


def carrying_permissions(table: LinkTable) -> Iterator[Capability]:
    """Yield the capabilities that a node needs to carry a link's routes.

    REPLAY_READ lets it fetch encrypted frames. The keys of a mirror reveal only the encrypted frames in it.
    """
    forwarding = Action.REPLAY_READ | Action.META_READ | Action.PAYLOAD_OPEN
    sending = Action.REPLAY_READ if table.blind else Action.REPLAY_READ | Action.META_READ
    for pattern in for_all_sites(table.sends):
        yield Capability(forwarding if is_mirror(pattern) else sending, pattern)


def serving_permissions(table: LinkTable) -> Iterator[Capability]:
    """Yield the capabilities that a node needs to make calls and fetch payloads for other sites."""
    for pattern in for_all_sites(table.serves):
        yield Capability(Action.WRITE_REQUEST, pattern)
    for pattern in for_all_sites(table.payloads):
        yield Capability(Action.META_READ | Action.PAYLOAD_OPEN, pattern)


def link_phrases(table: LinkTable) -> Iterator[str]:
    """Yield a phrase for each thing that a table allows."""
    sites = ", ".join(table.sites)
    yield from (f"sends {spell(pattern)} to {sites}" for pattern in table.sends)
    yield from (f"accepts {spell(pattern)} from {sites}" for pattern in table.entering)
    yield from (f"serves {spell(pattern)} for {sites}" for pattern in table.serves)
    yield from (f"sends the payloads of {spell(pattern)} to {sites}" for pattern in table.payloads)
    for origin, fingerprint in table.origins.items():
        yield f"knows the site {origin} by the fingerprint {fingerprint}"
    if table.copy_retention is not None:
        yield f"retains the routes of {sites} {table.copy_retention.text}"
    if table.relay:
        yield f"meets {sites} at {table.relay}"
    if table.blind:
        yield f"is blind to what it carries for {sites}"
