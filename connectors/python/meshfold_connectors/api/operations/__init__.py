"""The operations of the API. `table.py` lists them, and their docstrings appear in the OpenAPI document."""

__all__ = ()
