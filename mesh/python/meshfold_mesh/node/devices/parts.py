"""`DeviceParts`: the components of a connected node that its devices need."""

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from meshfold_mesh.durable.lazy_log import LazyLog
    from meshfold_mesh.live.bridges import Bridges
    from meshfold_mesh.member.policy_sync import PolicySync
    from meshfold_mesh.member.this_node import ThisNode
    from meshfold_mesh.member.trust import MeshTrust

__all__ = ("DeviceParts",)


class DeviceParts(NamedTuple):
    """They belong to one run of the node."""

    me: ThisNode
    trust: MeshTrust
    policy_sync: PolicySync
    bridges: Bridges
    store: LazyLog
