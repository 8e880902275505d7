"""The roles of a mesh, the nodes that have them, and the grants that follow from them."""

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple

from meshfold_core.model.address import Address, escape_token
from meshfold_core.model.registry import Action
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.protocol.link_table import LinkTable, for_site
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.site_names import LINK_PREFIX
from meshfold_mesh.rules.links import CARRYING, carrying_permissions, link_phrases, serving_permissions
from meshfold_mesh.rules.streams import StreamRules
from meshfold_mesh.rules.verbs import ADMIN, SELF, Verb, capabilities_of
from meshfold_security.capability import Capability, covers
from meshfold_security.caveat import Caveat, CaveatKind
from meshfold_security.grant import CAPS_MAX
from meshfold_security.policy_record import RaisedBudget
from meshfold_security.secrecy_rules import SecrecyRule

__all__ = ("NO_RULES", "GrantedPermissions", "MeshRules", "Permission", "Role", "date_text", "matches_party")

#: The maximum bytes of patterns in one grant. The rest of its 4096 bytes is for the delegation chain.
PATTERN_BYTES_MAX: Final = 2048


def matches_party(pattern: str, name: str) -> bool:
    """Return whether a name with wildcards matches the name of a member, or `@SITE`.

    A link node matches only a pattern that begins with `link-`, because the end of a blind link must get no
    keys. Likewise, a site matches only a pattern that begins with `@`.
    """
    return fnmatchcase(name, pattern) and all(
        name.startswith(prefix) == pattern.startswith(prefix) for prefix in (LINK_PREFIX, "@")
    )


class Permission(NamedTuple):
    """A verb and its target, as they are written in the file."""

    verb: Verb
    target: str

    def capabilities(self, node: str) -> tuple[Capability, ...]:
        """Return the capabilities that this permission gives a node.

        Raises the same errors as `capabilities_of`.
        """
        parts = (escape_token(node) if part == SELF else part for part in self.target.split("/"))
        return capabilities_of(self.verb, "/".join(parts))


class GrantedPermissions(NamedTuple):
    """The capabilities that one of a node's grants must contain."""

    capabilities: tuple[Capability, ...]
    #: Unix time in milliseconds; None if they never expire
    until_ms: int | None


@dataclass(frozen=True, slots=True)
class Role:
    """One table of `[roles]`. Times are Unix times in milliseconds."""

    name: str
    permissions: tuple[Permission, ...] = ()
    #: node names, where `*` matches any characters
    nodes: tuple[str, ...] = ()
    admin: bool = False
    reads_since_ms: int | None = None
    until_ms: int | None = None
    store_bytes: int | None = None
    dormant_after_ms: int | None = None
    offline_max_ms: int | None = None
    #: whether its nodes never use the low reporting rate
    has_fast_rate: bool = False
    #: the path of its gateway file, and then those of the files that this refers to
    gateway: tuple[str, ...] = ()
    #: the name and the amount of each raised budget
    budgets: tuple[tuple[str, int], ...] = ()

    def has(self, node: str) -> bool:
        """Return whether a node has this role."""
        return any(matches_party(name, node) for name in self.nodes)

    def holds_at(self, now_ms: int) -> bool:
        """Return whether the role has not expired at `now_ms`."""
        return self.until_ms is None or now_ms < self.until_ms

    def publishes_under(self, owner: str) -> bool:
        """Whether the role names this owner in `publishes` or `serves`."""
        targets = (target for verb, target in self.permissions if verb in ("publishes", "serves"))
        # In a full address, the owner follows the plane and the layer.
        return any(target.startswith(f"{owner}/") or target.split(".")[2:3] == [owner] for target in targets)

    def capabilities(self, node: str) -> Iterator[Capability]:
        """Yield the capabilities that the role gives a node."""
        if self.admin:
            yield ADMIN
        for permission in self.permissions:
            for capability in permission.capabilities(node):
                yield capability
                is_read = permission.verb in ("reads", "runs", "corrects", "publishes")
                if is_read and self.reads_since_ms is not None:
                    since = Caveat(CaveatKind.SINCE_MS, (self.reads_since_ms,))
                    yield Capability(Action.REPLAY_READ, capability.pattern, (since,))

    def phrases(self) -> Iterator[str]:
        """Yield a phrase for each thing that the role allows."""
        until = "" if self.until_ms is None else f" until {date_text(self.until_ms)}"
        if self.admin:
            yield f"admin{until}"
        for verb, target in self.permissions:
            yield f"{verb} {target}{until}"
            if verb == "reads" and self.reads_since_ms is not None:
                yield f"reads {target} since {date_text(self.reads_since_ms)}{until}"
        if self.store_bytes is not None:
            yield f"store {self.store_bytes / 10**6:g}MB{until}"
        for name, amount in self.budgets:
            yield f"budget {name} {amount}{until}"
        if self.dormant_after_ms is not None:
            yield f"dormant after {duration_text(self.dormant_after_ms)}"
        if self.offline_max_ms is not None:
            yield f"offline for up to {duration_text(self.offline_max_ms)}"
        if self.has_fast_rate:
            yield "fast reporting rate"
        if self.gateway:
            yield f"gateway {self.gateway[0]}"


@dataclass(frozen=True, slots=True)
class MeshRules:
    """A validated rules file. Create it with `parse_rules`."""

    text: str = ""
    roles: tuple[Role, ...] = ()
    #: warnings about things that are valid but may be unintended
    notes: tuple[str, ...] = ()
    links: tuple[LinkTable, ...] = ()
    #: the raised budgets of all roles and links, sorted
    budgets: tuple[RaisedBudget, ...] = ()
    #: whether applying them closes an open mesh
    closed: bool = False
    #: the table `[secrecy]`, sorted
    secrecy: tuple[SecrecyRule, ...] = ()
    #: the table `[shreddable]`
    shreddable: tuple[Address, ...] = ()
    streams: StreamRules = field(default_factory=StreamRules)
    #: the tables of `[variables]`, by the name of their nodes
    variables: dict[str, dict[str, Any]] = field(default_factory=dict[str, dict[str, Any]], hash=False)

    @property
    def gateway_paths(self) -> list[str]:
        """The files that `gateway` names in any role, relative to the rules file."""
        return list(dict.fromkeys(path for role in self.roles for path in role.gateway))

    def link(self, name: str) -> LinkTable | None:
        """The table of `[links]` with a name."""
        return next((table for table in self.links if table.name == name), None)

    def link_to(self, site: str, link: str) -> LinkTable | None:
        """Return the table of the link that a site has joined.

        Return None if the table was removed or no longer matches the site.
        """
        table = self.link(link)
        return table if table is not None and table.has(site) else None

    def sent_to(self, site: str, link: str) -> tuple[str, ...]:
        """Return the patterns of the routes that are sent to a site on a link."""
        table = self.link_to(site, link)
        return () if table is None else for_site(table.sends, site)

    def _links_of(self, node: str) -> tuple[LinkTable, ...]:
        return self.links if node.startswith(LINK_PREFIX) else ()

    def roles_of(self, node: str) -> list[Role]:
        """Return a node's roles, including expired ones. A replica has the roles of its member."""
        return [role for role in self.roles if role.has(member_of(node))]

    def roles_at(self, node: str, now_ms: int) -> list[Role]:
        """Return a node's roles that have not expired."""
        return [role for role in self.roles_of(node) if role.holds_at(now_ms)]

    def publisher_under(self, name: str) -> Role | None:
        """Return a role whose routes a node with this name would own unintentionally, if there is one.

        Ownership is intended if `[nodes]` lists exactly this name, or if the node has such a role itself.
        """
        owning = [role for role in self.roles if role.publishes_under(name)]
        if any(name in role.nodes for role in self.roles) or any(role.has(name) for role in owning):
            return None
        return next(iter(owning), None)

    def grants_of(self, node: str, now_ms: int) -> list[GrantedPermissions]:
        """Return the grants that a node must hold, besides the grant for the routes under its own name."""
        by_end: dict[int | None, list[Capability]] = {}
        for role in self.roles_at(node, now_ms):
            by_end.setdefault(role.until_ms, []).extend(role.capabilities(member_of(node)))
        links = self._links_of(node)
        by_end.setdefault(None, []).extend(
            permission for table in links for permission in serving_permissions(table)
        )
        carrying = _widest(permission for table in links for permission in carrying_permissions(table))
        return [
            GrantedPermissions(capabilities, until_ms)
            for until_ms, allowed in by_end.items()
            for capabilities in _in_grants(_widest(allowed))
        ] + [
            GrantedPermissions((*permissions, CARRYING), None)
            for permissions in _in_grants(carrying, CAPS_MAX - 1)
        ]

    def phrases_of(self, node: str, now_ms: int) -> list[str]:
        """Return a phrase for each thing that a node's roles allow."""
        roles = self.roles_at(node, now_ms)
        phrases = [phrase for role in roles for phrase in role.phrases()]
        phrases += (phrase for table in self._links_of(node) for phrase in link_phrases(table))
        return list(dict.fromkeys(phrases))

    def store_bytes(self, node: str, now_ms: int) -> int | None:
        """Return the largest `store` among a node's unexpired roles, or None if none sets it."""
        sizes = (role.store_bytes for role in self.roles_at(node, now_ms))
        return max((size for size in sizes if size is not None), default=None)

    def dormant_after_ms(self, node: str) -> int | None:
        """Return the shortest `dormant_after` among a node's roles, or None if none sets it."""
        times = (role.dormant_after_ms for role in self.roles_of(node))
        return min((after_ms for after_ms in times if after_ms is not None), default=None)

    def offline_max_ms(self, node: str) -> int:
        """Return the longest `offline_max` among a node's roles, or 0 if none sets it."""
        return max((role.offline_max_ms or 0 for role in self.roles_of(node)), default=0)

    def has_fast_rate(self, node: str) -> bool:
        """Return whether any role of a node asks for the fast reporting rate."""
        return any(role.has_fast_rate for role in self.roles_of(node))


#: The rules of a mesh before any are applied.
NO_RULES: Final = MeshRules()


def date_text(at_ms: int) -> str:
    """Format a time in UTC, as it is written in the file."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at_ms // 1000)).removesuffix("T00:00:00Z")


def _widest(capabilities: Iterable[Capability]) -> list[Capability]:
    """Return the capabilities that no other one covers.

    They are sorted, so that reordering the file changes no grant.
    """
    different = sorted(
        set(capabilities),
        key=lambda permission: (permission.pattern, permission.actions, repr(permission.caveats)),
    )
    return [
        capability
        for capability in different
        if not any(other != capability and covers(other, capability) for other in different)
    ]


def _in_grants(capabilities: Iterable[Capability], most: int = CAPS_MAX) -> list[tuple[Capability, ...]]:
    """Pack capabilities into as few grants as possible."""
    grants: list[list[Capability]] = []
    size_bytes = 0
    for capability in capabilities:
        size_bytes += len(capability.pattern)
        if not grants or len(grants[-1]) == most or size_bytes > PATTERN_BYTES_MAX:
            grants.append([])
            size_bytes = len(capability.pattern)
        grants[-1].append(capability)
    return list(map(tuple, grants))
