"""In-process access control, with an audit log.

A **principal** is an unforgeable object that only `Access` can create, rather than a name that a caller
passes. A **local grant** allows actions on a pattern of routes, and can expire or be revoked. A **view**
(`meshfold_core.view`) is the graph restricted to the permissions of one principal.

Everything is denied by default, and an explicit denial takes precedence over every grant and export. A
delegated grant never allows more than its parent, and ends when its parent does. The graph object itself has
all permissions, so pass views to other code instead of the graph.
"""

import hashlib
import re
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn, Self

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import GrantDenied, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.ports.access import Decision, Reason

__all__ = ("Access", "AuditEntry", "LocalGrant", "Principal")

#: Audit entries in memory. Use `Access.audit_to` to store all entries.
AUDIT_ENTRIES_MAX: Final = 65_536
GRANTS_MAX: Final = 16_384
PRINCIPALS_MAX: Final = 4096
#: Longest chain of delegated grants, as in grants of a mesh.
CHAIN_MAX: Final = 4
_PREFIX: Final = re.compile(r"(?:(?:[a-z0-9-]|_[0-9a-f]{2})+\.){0,5}>")
_MAKE: Final = object()


class Principal:
    """The identity of some code in this process. Any holder of the object has its permissions.

    It cannot be copied, pickled or constructed from a name. Create one with `graph.access.principal`.
    """

    __slots__ = ("name", "tag")

    def __init__(self, key: object, name: str, tag: bytes) -> None:
        if key is not _MAKE:
            raise WiringError(
                "a principal cannot be created directly", fix="use graph.access.principal(name)", item=name
            )
        self.name = name
        self.tag = tag

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError("a principal cannot be pickled, because it is valid only in its process")

    def __repr__(self) -> str:
        return f"<Principal {self.name}>"


@dataclass(eq=False)
class LocalGrant:
    """Allows a principal some actions on a pattern of routes. Created by `Access.grant`."""

    holder: Principal
    pattern: str
    actions: Action
    not_after: int | None = None
    parent: LocalGrant | None = None
    revoked: bool = False

    def revoke(self) -> None:
        """Revoke the grant and all grants delegated from it, with immediate effect. Idempotent."""
        self.revoked = True

    def holds(self, now: int) -> bool:
        """Return whether this grant and all its ancestors are valid at `now` (monotonic ns)."""
        if self.revoked or (self.not_after is not None and now > self.not_after):
            return False
        return self.parent is None or self.parent.holds(now)

    @property
    def depth(self) -> int:
        """The number of grants above this one."""
        return 0 if self.parent is None else self.parent.depth + 1


@dataclass(frozen=True, slots=True)
class AuditEntry:
    """One entry of the audit log: a principal, its action, and whether the action was allowed."""

    number: int
    time: int
    principal: str
    action: Action
    address: Address | None
    seq: int
    allowed: bool
    because: str


@dataclass
class Access:
    """Principals, grants and the audit log of one graph. Available as `graph.access`.

    :param now: returns the graph's monotonic clock in ns. Grants expire by it
    :param wall: returns the graph's wall clock in ns. Audit entries are dated by it
    """

    now: Callable[[], int]
    wall: Callable[[], int]
    _principals: dict[bytes, Principal] = field(default_factory=dict[bytes, Principal])
    _grants: dict[bytes, list[LocalGrant]] = field(default_factory=dict[bytes, list[LocalGrant]])
    _denials: list[tuple[bytes, str, Action]] = field(default_factory=list[tuple[bytes, str, Action]])
    _exports: list[str] = field(default_factory=list[str])
    _entries: deque[AuditEntry] = field(default_factory=lambda: deque(maxlen=AUDIT_ENTRIES_MAX))
    _count: int = 0
    _callback: Callable[[AuditEntry], object] | None = None

    def principal(self, name: str) -> Principal:
        """Create a principal. Code that holds the returned object has its permissions.

        >>> dashboard = graph.access.principal("dashboard")
        >>> grant = graph.access.grant(dashboard, "read.logical.kiln-7.>", Action.META_READ)
        >>> graph.view(dashboard).latest(celsius) is None
        True

        :raises WiringError: if the name is in use, or there are 4096 principals
        """
        tag = hashlib.sha256(f"principal {name}".encode()).digest()[:8]
        if tag in self._principals or len(self._principals) >= PRINCIPALS_MAX:
            raise WiringError(
                f"principal {name!r} already exists, or there are {PRINCIPALS_MAX} principals",
                fix="use the object that principal() returned before, or another name",
                item=name,
            )
        self._principals[tag] = made = Principal(_MAKE, name, tag)
        return made

    def require_known(self, principal: Principal) -> None:
        """Check that a principal belongs to this graph.

        :raises GrantDenied: for a principal of another graph, or an object that is not a principal
        """
        known = self._principals.get(getattr(principal, "tag", b""))
        if known is None or known is not principal:
            raise GrantDenied(
                f"{principal!r} is not a principal of this graph",
                fix="create one with graph.access.principal(name)",
                principal=repr(principal),
                action="",
                route="",
                because="not authenticated",
            )

    def grant(
        self,
        holder: Principal,
        pattern: str | Route[Any],
        actions: Action,
        *,
        duration: Duration | None = None,
        by: Principal | None = None,
    ) -> LocalGrant:
        """Allow a principal some actions on routes.

        :param pattern: a route, its address, or `prefix.>` for all addresses that begin with `prefix.`
        :param duration: how long the grant is valid. By default it is valid until revoked
        :param by: the principal that delegates the grant. It needs DELEGATE and all of `actions` on all
            routes of the pattern. The default is the graph's owner
        :raises WiringError: for an invalid pattern, no action, or more than 16,384 grants
        :raises GrantDenied: if `by` may not delegate this, or a principal is unknown
        """
        duration = None if duration is None else to_seconds(duration, "duration")
        self.require_known(holder)
        text = _pattern(pattern)
        if not actions:
            raise WiringError(
                "a grant needs at least one action", fix="use a value of Action", item="actions"
            )
        now = self.now()
        not_after = None if duration is None else now + int(duration * 1e9)
        parent = None if by is None else self._parent(by, text, actions, now)
        if parent is not None and parent.not_after is not None:
            not_after = parent.not_after if not_after is None else min(not_after, parent.not_after)
        grants = self._grants.setdefault(holder.tag, [])
        grants[:] = [grant for grant in grants if grant.holds(now)]
        if sum(map(len, self._grants.values())) >= GRANTS_MAX:
            raise WiringError(
                f"{GRANTS_MAX} grants are valid, which is the limit", fix="revoke some", item=text
            )
        grants.append(made := LocalGrant(holder, text, actions, not_after, parent))
        self.record(by, Action.DELEGATE, None, True, f"{holder.name}: {actions!r} on {text}")
        return made

    def _parent(self, by: Principal, pattern: str, actions: Action, now: int) -> LocalGrant:
        self.require_known(by)
        for grant in self._grants.get(by.tag, ()):
            wide = grant.pattern == pattern or _covers(grant.pattern, pattern.removesuffix(">"))
            enough = (actions | Action.DELEGATE) in grant.actions and grant.depth + 1 < CHAIN_MAX
            if wide and enough and grant.holds(now):
                return grant
        because = f"{by.name} holds no DELEGATE with these actions on all of {pattern}"
        self.record(by, Action.DELEGATE, None, False, because)
        raise GrantDenied(
            because,
            fix="delegate only actions and routes that the principal has with DELEGATE",
            principal=by.name,
            action="DELEGATE",
            route=pattern,
            because=because,
        )

    def deny(self, principal: Principal, pattern: str | Route[Any], actions: Action) -> None:
        """Deny a principal some actions on routes, whatever grants and exports allow.

        :raises WiringError: for an invalid pattern
        :raises GrantDenied: if the principal is unknown
        """
        self.require_known(principal)
        self._denials.append((principal.tag, _pattern(pattern), actions))

    def export(self, pattern: str | Route[Any]) -> None:
        """Let every principal read the metadata of these routes, but not their payloads.

        :raises WiringError: for an invalid pattern
        """
        self._exports.append(_pattern(pattern))

    def decide(self, principal: bytes, action: Action, address: Address) -> Decision:
        """Return whether the principal with this tag may take one action on a route now, and the reason."""
        text = address.text
        now = self.now()
        if address.layer == "ephemeral":
            return Decision(Reason.NOT_GRANTED, "ephemeral routes are private")
        for tag, pattern, actions in self._denials:
            if tag == principal and action in actions and _covers(pattern, text):
                return Decision(Reason.NOT_GRANTED, f"denied explicitly on {pattern}")
        for grant in self._grants.get(principal, ()):
            if action in grant.actions and _covers(grant.pattern, text) and grant.holds(now):
                return Decision(Reason.ALLOWED, f"granted on {grant.pattern}")
        if action == Action.META_READ and any(_covers(pattern, text) for pattern in self._exports):
            return Decision(Reason.ALLOWED, "exported")
        return Decision(Reason.NOT_GRANTED, f"no grant of {action.name} on {address.short}")

    def holds_any(self, principal: bytes, action: Action) -> bool:
        """Return whether a principal has a valid grant for the action on any route."""
        now = self.now()
        return any(action in grant.actions and grant.holds(now) for grant in self._grants.get(principal, ()))

    def record(
        self,
        who: Principal | None,
        action: Action,
        address: Address | None,
        allowed: bool,
        because: str,
        seq: int = 0,
    ) -> None:
        """Add an entry to the audit log."""
        self._count += 1
        name = "owner" if who is None else who.name
        entry = AuditEntry(self._count, self.wall(), name, action, address, seq, allowed, because)
        self._entries.append(entry)
        if self._callback is not None:
            self._callback(entry)

    def audit_to(self, callback: Callable[[AuditEntry], object] | None) -> None:
        """Set a callback that receives every new audit entry, for example to publish or log it."""
        require_plain("the audit", callback)
        self._callback = callback

    def entries(self, since: int = 0) -> Iterator[AuditEntry]:
        """Return the audit entries in memory, oldest first, beginning with number `since`.

        Missing numbers were evicted.
        """
        return iter([entry for entry in self._entries if entry.number >= since])


def _pattern(pattern: str | Route[Any]) -> str:
    """Return the pattern as a full address, or as a prefix of whole tokens that ends with `>`.

    :raises WiringError: if it is neither
    """
    if isinstance(pattern, Route):
        return pattern.address
    if pattern.endswith(">"):
        if not _PREFIX.fullmatch(pattern):
            raise WiringError(
                f"{pattern[:80]!r} is not a valid pattern",
                fix="use whole tokens of the full address and a final >, such as read.logical.kiln-7.>",
                item=pattern,
            )
        return pattern
    return Address.parse(pattern).text


def _covers(pattern: str, text: str) -> bool:
    return text.startswith(pattern[:-1]) if pattern.endswith(">") else text == pattern
