"""Transfers lazy payloads between nodes.

A reader fetches the chunks from the node that published the event, or from the store.
"""

__all__ = ()
