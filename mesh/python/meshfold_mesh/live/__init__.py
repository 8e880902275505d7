"""Bridges: the visible nodes of a graph through which routes leave for the mesh and arrive from it."""

from meshfold_mesh.live.base import Bridge, Publisher
from meshfold_mesh.live.incoming import IncomingBridge
from meshfold_mesh.live.outgoing import OutgoingBridge

__all__ = ("Bridge", "IncomingBridge", "OutgoingBridge", "Publisher")
