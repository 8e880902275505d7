"""Sources and sinks for other systems."""

__all__ = ()
