"""The permissions with which queries and views read a graph."""

from typing import TYPE_CHECKING, Any, Protocol

from meshfold_core.errors import GrantDenied

if TYPE_CHECKING:
    from meshfold_core.access.access import Access, Principal
    from meshfold_core.model.address import Address
    from meshfold_core.model.event import Event
    from meshfold_core.model.registry import Action
    from meshfold_core.model.route import Route

__all__ = ("Authorizer", "OwnerAuthorizer", "PrincipalAuthorizer")


class Authorizer(Protocol):
    """The permissions of a reader, as queries and views need them."""

    def sees(self, action: Action, address: Address) -> bool:
        """Return whether the action is allowed on the route now."""
        ...

    def require(self, action: Action, r: Route[Any]) -> None:
        """Check that the action is allowed on the route.

        :raises GrantDenied: naming the action and the route
        """
        ...

    def opens(self, event: Event[Any]) -> bool:
        """Return whether the payload of this event may be opened, if PAYLOAD_OPEN is allowed on its route."""
        ...

    def require_any(self, action: Action) -> None:
        """Check that the action is allowed on at least one route.

        :raises GrantDenied: naming the action
        """
        ...


class OwnerAuthorizer:
    """The permissions of the graph's owner: everything is allowed."""

    def sees(self, action: Action, address: Address) -> bool:
        """Always True."""
        return True

    def opens(self, event: Event[Any]) -> bool:
        """Always True."""
        return True

    def require(self, action: Action, r: Route[Any]) -> None:
        """Do nothing, because everything is allowed."""

    def require_any(self, action: Action) -> None:
        """Do nothing, because everything is allowed."""


class PrincipalAuthorizer:
    """The current permissions of one principal."""

    def __init__(self, access: Access, principal: Principal) -> None:
        access.require_known(principal)
        self._access = access
        self._principal = principal

    def sees(self, action: Action, address: Address) -> bool:
        """Return whether the action is allowed on the route now."""
        return self._access.decide(self._principal.tag, action, address).allowed

    def opens(self, event: Event[Any]) -> bool:
        """Always True, because local grants do not limit single events."""
        return True

    def require(self, action: Action, r: Route[Any]) -> None:
        """Check that the action is allowed on the route. A denial is written to the audit log.

        :raises GrantDenied: naming the action and the route
        """
        decision = self._access.decide(self._principal.tag, action, r.addr)
        if not decision.allowed:
            self._access.record(self._principal, action, r.addr, False, decision.because)
            raise denied(self._principal.name, action, r.text, decision.because)

    def require_any(self, action: Action) -> None:
        """Check that the principal has a grant for the action on at least one route.

        :raises GrantDenied: naming the action
        """
        if not self._access.holds_any(self._principal.tag, action):
            because = f"no grant of {action.name}"
            self._access.record(self._principal, action, None, False, because)
            raise denied(self._principal.name, action, "", because)


def denied(name: str, action: Action, text: str, because: str) -> GrantDenied:
    """Return the error for a denied action."""
    return GrantDenied(
        f"{name} may not {action.name} {text or 'here'}: {because}",
        fix="ask the owner of the graph for a grant",
        principal=name,
        action=action.name,
        route=text,
        because=because,
    )
