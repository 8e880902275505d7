"""Authorization checks that go beyond the single decisions of the grant store.

A grant with KEY_ADMIN applies to the routes that it names. An action that affects the whole mesh, such as
removing a member, requires KEY_ADMIN on `>`.
"""

from collections.abc import Collection, Iterable
from typing import Final

from meshfold_core.errors import GrantDenied
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.rules.verbs import advice
from meshfold_security import Grant, GrantStore, Identity
from meshfold_security.capability import matches, pattern_covers

__all__ = (
    "EVERYTHING",
    "administers",
    "grants_about",
    "holds_action",
    "missing_grant",
    "require_action",
    "require_admin",
)

EVERYTHING: Final = (">",)


def grants_about(grants: Iterable[Grant], addresses: Collection[Address]) -> list[bytes]:
    """The records of the grants that name one of the addresses."""
    return [
        grant.raw
        for grant in grants
        if any(
            matches(capability.pattern, address) for capability in grant.capabilities for address in addresses
        )
    ]


def administers(book: GrantStore, member: Identity, patterns: Iterable[str] = EVERYTHING) -> bool:
    """Whether the member's grants with KEY_ADMIN cover each of the patterns."""
    held = [
        capability.pattern
        for grant in book.grants_of(member.tag)
        for capability in grant.capabilities
        if capability.actions & Action.KEY_ADMIN
    ]
    return all(any(pattern_covers(capability, pattern) for capability in held) for pattern in patterns)


def require_admin(book: GrantStore, member: Identity, to: str, patterns: Iterable[str] = EVERYTHING) -> None:
    """Check that the member administers all of the patterns.

    :param to: a description of the requested action, for the error message
    :raises GrantDenied: if it does not
    """
    missing = [pattern for pattern in patterns if not administers(book, member, (pattern,))]
    if missing:
        raise missing_grant(member, Action.KEY_ADMIN, missing[0], to)


def holds_action(book: GrantStore, member: Identity, action: Action) -> bool:
    """Whether the member holds a grant with the action, on any route."""
    return any(
        capability.actions & action
        for grant in book.grants_of(member.tag)
        for capability in grant.capabilities
    )


def require_action(book: GrantStore, member: Identity, action: Action, to: str) -> None:
    """Check that the member holds a grant with the action, on any route.

    :param to: a description of the requested action, for the error message
    :raises GrantDenied: if it does not
    """
    if not holds_action(book, member, action):
        raise missing_grant(member, action, "", to)


def missing_grant(member: Identity, action: Action, pattern: str, to: str) -> GrantDenied:
    """Return the error for a member that may not do `to`.

    `pattern` is empty if a grant for any route would do.
    """
    return GrantDenied(
        f"{member.name} may not {to}: it holds no grant with {action.name}{pattern and f' on {pattern}'}",
        fix=advice(member.name, action, pattern),
        principal=member.name,
        action=action.name,
        route=pattern,
    )
