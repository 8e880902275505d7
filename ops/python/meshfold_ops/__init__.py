"""Running a mesh: the commands, the console, deployment, packs, and the demonstration `meshfold up`."""

__all__ = ()
