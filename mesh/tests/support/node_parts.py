"""The one way in which tests reach the inside of a running node."""

from __future__ import annotations

from meshfold_mesh.node import Node
from meshfold_mesh.node.session import Session
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.voter_services import VoterServices

__all__ = ("control_of", "parts_of", "services_of", "silent_at")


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
