"""The node: a process's part of a mesh."""

from meshfold.mesh.member.directory import Member
from meshfold.mesh.node.node import Node
from meshfold.mesh.rpc.write_client import WriteAnswer

__all__ = ("Member", "Node", "WriteAnswer")
