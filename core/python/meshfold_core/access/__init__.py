"""Access control inside one graph: principals, grants and the audit log."""

__all__ = ()
