"""The family `vision`: images, on OpenCV and Pillow."""

__all__ = ()
