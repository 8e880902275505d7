"""The signed policy record of the mesh, and the keys that are derived from it."""

__all__ = ()
