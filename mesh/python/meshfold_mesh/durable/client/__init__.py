"""Clients for JetStream and for the voters, which readers and writers share."""

__all__ = ()
