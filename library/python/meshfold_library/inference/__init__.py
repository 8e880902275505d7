"""The `inference` family: machine learning models, built on ONNX Runtime.

It also contains the preprocessing, postprocessing and object tracking that surround a model.
"""

__all__ = ()
