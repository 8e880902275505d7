"""The family `video`: cameras and recordings, on PyAV."""

__all__ = ()
