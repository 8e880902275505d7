"""The `web` family: clients for web services, built on httpx.

It shares its HTTP client with the built-in `http_request` template.
"""

__all__ = ()
