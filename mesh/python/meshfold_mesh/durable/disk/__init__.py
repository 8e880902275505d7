"""Local storage: the SQLite file of a node, its write-ahead log, the outboxes and the group commit."""

__all__ = ()
