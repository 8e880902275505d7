"""The Raft group of the voters: its files, and its transport over the broker."""

__all__ = ()
