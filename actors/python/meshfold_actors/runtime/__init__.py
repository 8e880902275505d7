"""The runtime of a network: operators, workers, supervision and the store."""

__all__ = ()
