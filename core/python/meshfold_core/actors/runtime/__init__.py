"""What runs a network: operators, workers, supervision and the store."""

__all__ = ()
