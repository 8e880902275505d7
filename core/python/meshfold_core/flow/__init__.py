"""Connections, mailboxes, credit and flow policies."""

__all__ = ()
