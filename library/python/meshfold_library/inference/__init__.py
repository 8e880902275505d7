"""The family `inference`: models and their results, on ONNX Runtime."""

__all__ = ()
