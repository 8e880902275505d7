"""The family `web`: web services, on httpx."""

__all__ = ()
