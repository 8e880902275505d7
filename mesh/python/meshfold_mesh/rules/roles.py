"""`MeshRules`: the roles of a mesh, the nodes that have them, and the grants that follow."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from meshfold_core.model.address import escape_token
from meshfold_core.model.registry import Action
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.protocol.link_table import LinkTable, for_site
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.site_names import LINK_PREFIX
from meshfold_mesh.rules.links import CARRYING, carrying_permissions, link_phrases, serving_permissions
from meshfold_mesh.rules.verbs import ADMIN, SELF, Verb, capabilities_of
from meshfold_security.capability import Capability, covers
from meshfold_security.caveat import Caveat, CaveatKind
from meshfold_security.grant import CAPS_MAX

__all__ = ("NO_RULES", "GrantedPermissions", "MeshRules", "Permission", "Role", "date_text")

#: Bytes of the patterns in one grant. The rest of its 4096 is for the links of the chain.
PATTERN_BYTES_MAX: Final = 2048


class Permission(NamedTuple):
    """A verb and its target, as the file has them."""

    verb: Verb
    target: str

    def capabilities(self, node: str) -> tuple[Capability, ...]:
        """What the right allows a node. Raises as `capabilities_of`."""
        parts = (escape_token(node) if part == SELF else part for part in self.target.split("/"))
        return capabilities_of(self.verb, "/".join(parts))


class GrantedPermissions(NamedTuple):
    """What one grant of a node has to contain."""

    capabilities: tuple[Capability, ...]
    #: ms since 1970; None if they have no end
    until_ms: int | None


@dataclass(frozen=True, slots=True)
class Role:
    """One table of `[roles]`. Times are in ms since 1970."""

    name: str
    permissions: tuple[Permission, ...] = ()
    #: names of nodes, in which `*` stands for any characters
    nodes: tuple[str, ...] = ()
    admin: bool = False
    reads_since_ms: int | None = None
    until_ms: int | None = None
    store_bytes: int | None = None
    dormant_after_ms: int | None = None

    def has(self, node: str) -> bool:
        """Whether a node has this role.

        The end of a link needs a name that begins with `link-`: a blind one must get no keys.
        """
        is_link = node.startswith(LINK_PREFIX)
        return any(fnmatchcase(node, name) and is_link == name.startswith(LINK_PREFIX) for name in self.nodes)

    def holds_at(self, now_ms: int) -> bool:
        """Whether the role has not ended."""
        return self.until_ms is None or now_ms < self.until_ms

    def publishes_under(self, owner: str) -> bool:
        """Whether the role names this owner in `publishes` or `serves`."""
        targets = (target for verb, target in self.permissions if verb in ("publishes", "serves"))
        # In full, the owner follows the plane and the layer.
        return any(target.startswith(f"{owner}/") or target.split(".")[2:3] == [owner] for target in targets)

    def capabilities(self, node: str) -> Iterator[Capability]:
        """What the role allows a node."""
        if self.admin:
            yield ADMIN
        for permission in self.permissions:
            for capability in permission.capabilities(node):
                yield capability
                if permission.verb in ("reads", "runs") and self.reads_since_ms is not None:
                    since = Caveat(CaveatKind.SINCE_MS, (self.reads_since_ms,))
                    yield Capability(Action.REPLAY_READ, capability.pattern, (since,))

    def phrases(self) -> Iterator[str]:
        """What the role gives, in words, one thing at a time."""
        until = "" if self.until_ms is None else f" until {date_text(self.until_ms)}"
        if self.admin:
            yield f"admin{until}"
        for verb, target in self.permissions:
            yield f"{verb} {target}{until}"
            if verb == "reads" and self.reads_since_ms is not None:
                yield f"reads {target} since {date_text(self.reads_since_ms)}{until}"
        if self.store_bytes is not None:
            yield f"store {self.store_bytes / 10**6:g}MB{until}"
        if self.dormant_after_ms is not None:
            yield f"dormant after {duration_text(self.dormant_after_ms)}"


@dataclass(frozen=True, slots=True)
class MeshRules:
    """A valid file of rules. Make it with `parse_rules`."""

    text: str = ""
    roles: tuple[Role, ...] = ()
    #: what is valid, but may not be meant
    notes: tuple[str, ...] = ()
    links: tuple[LinkTable, ...] = ()

    def link(self, name: str) -> LinkTable | None:
        """The table of `[links]` with a name."""
        return next((table for table in self.links if table.name == name), None)

    def link_to(self, site: str, link: str) -> LinkTable | None:
        """The table of the link that a site has joined. None if it is gone, or no longer names the site."""
        table = self.link(link)
        return table if table is not None and table.has(site) else None

    def sent_to(self, site: str, link: str) -> tuple[str, ...]:
        """The patterns of the routes that go to a site which has joined a link."""
        table = self.link_to(site, link)
        return () if table is None else for_site(table.leaving, site)

    def _links_of(self, node: str) -> tuple[LinkTable, ...]:
        return self.links if node.startswith(LINK_PREFIX) else ()

    def roles_of(self, node: str) -> list[Role]:
        """The roles of a node, also those that have ended. A replica has those of its member."""
        return [role for role in self.roles if role.has(member_of(node))]

    def roles_at(self, node: str, now_ms: int) -> list[Role]:
        """The roles of a node that have not ended."""
        return [role for role in self.roles_of(node) if role.holds_at(now_ms)]

    def publisher_under(self, name: str) -> Role | None:
        """A role whose routes a node with this name would own, although the rules do not mean it to.

        They mean it if `[nodes]` has exactly this name, or if the node has such a role itself.
        """
        owning = [role for role in self.roles if role.publishes_under(name)]
        if any(name in role.nodes for role in self.roles) or any(role.has(name) for role in owning):
            return None
        return next(iter(owning), None)

    def grants_of(self, node: str, now_ms: int) -> list[GrantedPermissions]:
        """The grants that a node has to hold, beside that for the routes of its own name."""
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
        """What the roles of a node give it, in words."""
        roles = self.roles_at(node, now_ms)
        phrases = [phrase for role in roles for phrase in role.phrases()]
        phrases += (phrase for table in self._links_of(node) for phrase in link_phrases(table))
        return list(dict.fromkeys(phrases))

    def store_bytes(self, node: str, now_ms: int) -> int | None:
        """The largest `store` of a node's roles that have not ended; None if none has one."""
        sizes = (role.store_bytes for role in self.roles_at(node, now_ms))
        return max((size for size in sizes if size is not None), default=None)

    def dormant_after_ms(self, node: str) -> int | None:
        """The shortest `dormant_after` of a node's roles; None if none has one."""
        times = (role.dormant_after_ms for role in self.roles_of(node))
        return min((after_ms for after_ms in times if after_ms is not None), default=None)


#: The rules of a mesh to which none were applied.
NO_RULES: Final = MeshRules()


def date_text(at_ms: int) -> str:
    """Return a time in UTC as the file has it."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at_ms // 1000)).removesuffix("T00:00:00Z")


def _widest(capabilities: Iterable[Capability]) -> list[Capability]:
    """Those that no other one covers. They are sorted, so that moving a line of the file changes no grant."""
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
    """Divide capabilities among as few grants as hold them."""
    grants: list[list[Capability]] = []
    size_bytes = 0
    for capability in capabilities:
        size_bytes += len(capability.pattern)
        if not grants or len(grants[-1]) == most or size_bytes > PATTERN_BYTES_MAX:
            grants.append([])
            size_bytes = len(capability.pattern)
        grants[-1].append(capability)
    return list(map(tuple, grants))
