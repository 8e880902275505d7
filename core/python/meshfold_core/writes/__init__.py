"""Writes to devices: requests, reports of the device, and the value that is in effect.

The public names are in `meshfold.core.writes`.
"""

__all__ = ()
