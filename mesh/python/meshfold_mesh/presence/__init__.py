"""How a node takes part: heartbeats, contacts, discovery and credentials."""

__all__ = ()
