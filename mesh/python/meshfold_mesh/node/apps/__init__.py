"""The apps that `meshfold node run` can run: the host sampler, the reader, and user-defined apps."""

__all__ = ()
