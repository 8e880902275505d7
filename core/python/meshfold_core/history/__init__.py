"""Past events of a route, as a table, as a file, or as the input of a pipeline.

`history.py` defines the terms.
"""

__all__ = ()
