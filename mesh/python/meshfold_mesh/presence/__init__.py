"""How a node participates in a mesh: heartbeats, contacts, discovery and credentials."""

__all__ = ()
