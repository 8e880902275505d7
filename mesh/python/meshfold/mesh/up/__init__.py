"""`meshfold up`: a whole mesh on this machine, as a demonstration."""

from meshfold.mesh.up.supervisor import Supervisor
from meshfold.mesh.up.view import render

__all__ = ("Supervisor", "render")
