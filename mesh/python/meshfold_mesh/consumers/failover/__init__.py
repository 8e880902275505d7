"""Failover: leases, and checkpoints at the broker."""

__all__ = ()
