"""What nodes say to each other: calls, messages, subjects and reports. No network, no clock."""

__all__ = ()
