"""The protocol for access decisions. The package `meshfold.security` implements it."""

from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from typing import Protocol

from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action

__all__ = ("AccessDecider", "Decision", "Reason")


class Reason(IntEnum):
    """Why an action is allowed or denied. If several grants apply, the highest of their reasons counts."""

    #: no grant covers it
    NOT_GRANTED = 0
    #: a grant allowed it, but has expired
    EXPIRED = 1
    #: a grant allowed it, but was revoked
    REVOKED = 2
    ALLOWED = 3


@dataclass(frozen=True)
class Decision:
    """An access decision and its reason.

    `because` is a human-readable explanation. Programs should use `reason` and `allowed`.
    """

    reason: Reason
    #: the grant and rule that decided, as text
    because: str
    #: hash of the grant that allowed it; empty if denied
    grant: bytes = b""
    #: limits as (kind of caveat, limit); the code that performs the action must enforce them
    limits: tuple[tuple[int, int], ...] = ()

    @cached_property
    def allowed(self) -> bool:
        """Whether the action is allowed."""
        return self.reason is Reason.ALLOWED


class AccessDecider(Protocol):
    """Authorizes actions based on grants. Everything is denied by default."""

    def decide(self, principal: bytes, action: Action, address: Address) -> Decision:
        """Return whether the identity with this 8-byte tag may take `action` on `address` now."""
        ...
