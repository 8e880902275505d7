"""Delivers received events to the local graph and to handlers, for both live and durable routes."""

__all__ = ()
