"""The HTTP API, for programs in other languages. `server.py` starts it, and `app.py` handles a request."""

__all__ = ()
