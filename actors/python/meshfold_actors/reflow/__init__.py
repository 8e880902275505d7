"""Import of graphs that were exported from reflow. See `Network.from_reflow`."""

__all__ = ()
