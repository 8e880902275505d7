"""`Node`, which represents a process in a mesh, and its components."""

from meshfold_mesh.member.directory import Member
from meshfold_mesh.node.node import Node
from meshfold_mesh.rpc.write_client import WriteResponse

__all__ = ("Member", "Node", "WriteResponse")
