"""Past events of a route: as a table, in a file, and as the input of a pipeline.

`history.py` has the terms.
"""

__all__ = ()
