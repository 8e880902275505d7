"""Members, rules and credentials, as the control log records them."""

__all__ = ()
