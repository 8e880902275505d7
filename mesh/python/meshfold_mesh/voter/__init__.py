"""What only voters run: the control log, policy and keys, grants, members, joins."""

__all__ = ()
