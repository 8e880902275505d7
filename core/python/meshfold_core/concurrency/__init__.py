"""Structured concurrency, cancellation and iteration helpers for threads and asyncio tasks."""

__all__ = ()
