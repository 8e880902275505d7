"""Helpers for sensor code: polling and retries, message framing, filters, health checks and device profiles.

The public names are in `meshfold.core.sensors`.
"""

__all__ = ()
