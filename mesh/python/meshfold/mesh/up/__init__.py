"""`meshfold up`: a whole mesh on this machine, as a demonstration."""

from meshfold.mesh.up.supervisor import Stopped, Supervisor
from meshfold.mesh.up.view import render

__all__ = ("Stopped", "Supervisor", "render")
