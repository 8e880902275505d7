"""The components that only voters run: the control log, policy and keys, grants, members and joins."""

__all__ = ()
