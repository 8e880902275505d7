"""Handlers: functions that receive each event, concurrently but in order per key.

Sinks use the same runner.
"""

__all__ = ()
