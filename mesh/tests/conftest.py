"""The fixtures that run a mesh."""

from mesh_fixtures import mesh, relay, three

__all__ = ("mesh", "relay", "three")
