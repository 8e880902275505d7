"""The `vision` family: image processing, built on OpenCV and Pillow.

The templates exchange `Image` records.
"""

__all__ = ()
