"""`Node`, which represents a process in a mesh, and its components."""

from meshfold_mesh.member.directory import Member
from meshfold_mesh.node.node import Node

__all__ = ("Member", "Node")
