"""Decides whether the rules expect a route that no node has declared yet.

A rule that names the stream of a route expects it. A wildcard also matches every typo, so it counts only
while nothing suggests a mistake.
"""

import difflib
import heapq
import re
from collections.abc import Callable, Iterator
from typing import Final

from meshfold_core.model.address import Address, unescape_token
from meshfold_mesh.protocol.link_table import for_site
from meshfold_mesh.protocol.site_names import MIRRORS
from meshfold_mesh.rules import MeshRules
from meshfold_mesh.rules.verbs import EVENTS, SELF, capabilities_of
from meshfold_mesh.voter.state.link_registry import LinkRegistry
from meshfold_security.capability import pattern_overlap

__all__ = ("is_expected",)

#: The positions of the owner and the stream among the tokens of an address.
_OWNER: Final = 2
_STREAM: Final = 4
#: The number of names that each token is compared with, and the similarity from 0 to 1 that suggests a typo.
COMPARED_MAX: Final = 256
SIMILARITY_MIN: Final = 0.75

_Declared = Callable[[str], set[str]]


def is_expected(address: Address, rules: MeshRules, links: LinkRegistry, declared: _Declared) -> bool:
    """Return whether a role or a link is meant to provide a route.

    :param declared: returns the declared addresses that match a pattern
    """
    tokens = address.pattern.split(".")
    if address.site is not None:
        return _is_accepted(tokens, rules, links, declared)
    patterns = [rule for rule in _published(tokens, rules) if pattern_overlap(rule, address.pattern)]
    if any(map(_names_stream, patterns)):
        return True
    # A rule for all routes of one owner says nothing about a fleet.
    patterns = [rule for rule in patterns if tokens[_OWNER] != "*" or not _names(rule, _OWNER)]
    return bool(patterns) and not _resembles_another(tokens, declared)


def _names(pattern: str, place: int) -> bool:
    tokens = pattern.split(".")
    return place < len(tokens) and tokens[place] not in ("*", ">")


def _names_stream(pattern: str) -> bool:
    return _names(pattern, _STREAM)


def _published(tokens: list[str], rules: MeshRules) -> Iterator[str]:
    """Yield the patterns that roles publish on, except where `{self}` would be no node of the role."""
    for role in rules.roles:
        targets = [target for verb, target in role.permissions if verb in ("publishes", "declares")]
        if role.gateway:
            # A gateway file needs no rule for the routes under the name of its node.
            targets.append(f"{SELF}/>")
        for target in targets:
            parts = zip(target.split("/"), tokens[_OWNER:], strict=False)
            if all(token == "*" or role.has(unescape_token(token)) for part, token in parts if part == SELF):
                yield capabilities_of("publishes", target.replace(SELF, "*"))[0].pattern


def _resembles_another(tokens: list[str], declared: _Declared) -> bool:
    """Return whether a declared route differs only slightly in one token, and not just by a number."""
    for place in range(_OWNER, _STREAM + 1):
        siblings = declared(".".join((*tokens[:place], "*", *tokens[place + 1 :])))
        names = heapq.nsmallest(COMPARED_MAX, {text.split(".")[place] for text in siblings})
        own, *others = (re.sub(r"\d+", "", name) for name in (tokens[place], *names))
        if own not in others and difflib.get_close_matches(own, others, 1, SIMILARITY_MIN):
            return True
    return False


def _is_accepted(tokens: list[str], rules: MeshRules, links: LinkRegistry, declared: _Declared) -> bool:
    """This site does not know `sends` of the other one, so it goes by its own `accepts`."""
    site = tokens[-1]
    remote = ".".join((EVENTS, *tokens[_OWNER : _STREAM + 1], "*"))
    record = links.site(site)
    link = None if record is None or record.removed_at else record.link
    patterns = [
        pattern
        for table in rules.links
        if site in ("*", *table.sites, *table.origins) or table.name == link
        for pattern in for_site(table.accepts, site)
        if pattern_overlap(pattern, remote)
    ]
    if any(map(_names_stream, patterns)):
        return True
    # Once a site has joined, the default of `accepts` is no reason to expect a route.
    patterns = [pattern for pattern in patterns if link is None or pattern != ">"]
    return bool(patterns) and not declared(f"{MIRRORS}.*.*.*.{site}")
