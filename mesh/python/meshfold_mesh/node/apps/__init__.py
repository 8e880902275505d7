"""Apps for `meshfold node run`: the host sampler, the reader, and those of users."""

__all__ = ()
