"""Bridges for live routes.

A bridge is the visible part of a graph through which a route is sent to the mesh or received from it.
"""

from meshfold_mesh.live.base import Bridge, Publisher, Subscriber

__all__ = ("Bridge", "Publisher", "Subscriber")
