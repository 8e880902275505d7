"""The name under which a connector connects to its peer, which keeps its session or offset under it."""

from typing import NamedTuple

from meshfold_mesh.member.this_node import ThisNode

__all__ = ("ClientNames",)


class ClientNames(NamedTuple):
    """The names of one connector. With failover, they are the same on all nodes."""

    default: str
    #: the name up to format level 4, which stays in use where a peer has state under it
    without_mesh: str

    @classmethod
    def of(cls, me: ThisNode, connector: str, *, failover: bool) -> ClientNames:
        """Return the names of a connector on a node."""
        own = connector if failover else f"{me.name}-{connector}"
        return cls(f"meshfold-{me.mesh_fingerprint[:8]}-{own}", f"meshfold-{own}")
