"""Consumers: named code on durable routes, with its checkpoints. See `README.md`."""

__all__ = ()
