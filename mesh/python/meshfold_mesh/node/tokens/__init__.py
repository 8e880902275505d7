"""Bearer tokens, with which a node serves clients that are not members of the mesh."""

__all__ = ()
