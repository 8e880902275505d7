"""The `video` family: cameras and video recording, built on PyAV.

The templates exchange `Image` records, one for each frame.
"""

__all__ = ()
