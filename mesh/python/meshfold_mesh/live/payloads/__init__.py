"""Lazy payloads between nodes: a reader fetches chunks from the node that published the event,
or from the store.
"""

__all__ = ()
