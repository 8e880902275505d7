"""A whole mesh in one process, on simulated time:
real nodes, voters and commands, and a network that a test can cut.

The public names are in `meshfold.testing`.
"""

__all__ = ()
