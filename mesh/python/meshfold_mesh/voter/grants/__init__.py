"""Issues, expires and revokes grants, and keeps them in line with the rules."""

__all__ = ()
