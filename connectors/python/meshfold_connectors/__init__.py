"""Sources and sinks for other systems. Give one to `Node.source` or `Node.sink`.

The public names are in `meshfold.connectors`.
"""

__all__ = ()
