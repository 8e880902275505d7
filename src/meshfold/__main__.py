"""`python -m meshfold` is the same as `meshfold`."""

from meshfold_ops.cli import main

__all__ = ()

main()
