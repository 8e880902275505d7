"""What the commands, the console and `meshfold up` all do with a running mesh."""

__all__ = ()
