"""The wire protocol between nodes: calls, messages, subjects and reports.

This package only declares and converts data. It uses neither the network nor a clock.
"""

__all__ = ()
