"""`python -m meshfold` is the same as `meshfold`."""

from meshfold.ops.cli import main

__all__ = ()

main()
