"""The write path: from a shared route, through its outbox, to the broker."""

__all__ = ()
