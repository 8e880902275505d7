"""The connector runtime, which runs sources and sinks.

A `Source` or `Sink` implements only its own protocol. This package adds reconnects, offsets and failover.
"""

__all__ = ()
