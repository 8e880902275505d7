"""Grants that end when a test says so."""

from mesh.tests.support.node_parts import control_of
from mesh.tests.support.waiting import until
from meshfold.mesh import Node
from meshfold.security import Grant
from meshfold_mesh.member.enrolment import MemberFolder, identity_of
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.voter.grants.grant_expiry import ENDED


def rotations(voter: Node) -> list[tuple[tuple[str, ...], int]]:
    """Path and epoch of each rotation in the policy."""
    return [
        (rotation.path, rotation.epoch) for rotation in control_of(voter).policy_store.record.epochs.rotations
    ]


async def ended(voter: Node, *grants: Grant) -> None:
    """Wait until a voter has dealt with expired grants."""
    state = control_of(voter).log.state
    await until(lambda: all(ENDED + grant.hash.hex() in state.values for grant in grants))


def guest_of(folder: MemberFolder) -> Node:
    return Node.open("guest", context=folder.path / "context.json")


def outsider_of(mesh: LocalMesh) -> bytes:
    """The key of a node that has no grant."""
    assert mesh.context is not None
    mesh.node("outsider", granted=False)
    return identity_of(mesh.context, "outsider").node_pub
