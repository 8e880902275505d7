"""The runtime of connectors. It runs a `Source` or a `Sink`, which know only their own protocol."""

__all__ = ()
