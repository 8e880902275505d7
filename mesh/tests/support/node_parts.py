"""The one way in which tests reach the inside of a running node."""

from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

from meshfold_mesh.node import Node
from meshfold_mesh.node.session import Session
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.voter_services import VoterServices
from meshfold_security import Identity

__all__ = ("control_of", "handler_of", "parts_of", "services_of", "silent_at")


def parts_of(node: Node) -> Session:
    """Return the parts of a connected node."""
    return node._running()


def services_of(voter: Node) -> VoterServices:
    """Return the services of a node that is a voter."""
    services = parts_of(voter).voter.services
    assert services is not None
    return services


def control_of(voter: Node) -> Control:
    """Return the control log of a node that is a voter."""
    return services_of(voter).control


def silent_at(voter: Node) -> list[str]:
    """The names of the members that a voter no longer hears."""
    return [member.name for member in parts_of(voter).voter.silent_members()]


def handler_of(node: Node, command: str) -> Callable[[Identity, Any], Awaitable[Any]]:
    """Return the present handler of a query with a single response, including its access checks."""
    handler = parts_of(node).responder._served[command].handler

    def no_parts() -> NoReturn:
        raise AssertionError(f"`{command}` responds in parts")

    return lambda sender, request: handler(sender, request, no_parts)
