"""Lazy payloads between nodes: a reader fetches chunks from the node that published the event."""

__all__ = ()
