"""What the parts of a running node share: identity, keys, clock, directory, refusals."""

__all__ = ()
