"""Deterministic simulation testing: a whole mesh in one process, on simulated time.

Nodes, voters and commands run their real code, while the network, the broker, the clocks and the disks are
simulated. A test can inject faults such as network partitions, crashes and clock skew, and the same seed
always reproduces the same run.

With pytest, use the `mesh` fixture. Otherwise, call `simulate`. See `docs/guide/testing.md`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from meshfold_testing.commands import CommandFailed
    from meshfold_testing.commands import CommandResult as CommandResult
    from meshfold_testing.connectors import SimulatedSink as SimulatedSink
    from meshfold_testing.connectors import SimulatedSource as SimulatedSource
    from meshfold_testing.faults import Fault as Fault
    from meshfold_testing.gateway_app import GatewayApp
    from meshfold_testing.mesh import SimulatedMesh
    from meshfold_testing.runner import simulate
    from meshfold_testing.timeline import MeshFailed
    from meshfold_testing.timeline import Timeline as Timeline
    from meshfold_testing.timeline import TimelineEntry as TimelineEntry

__all__ = (
    "CommandFailed",
    "GatewayApp",
    "MeshFailed",
    "SimulatedMesh",
    "simulate",
)

_MODULES = {
    "CommandFailed": "commands",
    "CommandResult": "commands",
    "TimelineEntry": "timeline",
    "Fault": "faults",
    "GatewayApp": "gateway_app",
    "MeshFailed": "timeline",
    "SimulatedSink": "connectors",
    "SimulatedSource": "connectors",
    "SimulatedMesh": "mesh",
    "Timeline": "timeline",
    "simulate": "runner",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import a name on first use."""
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"meshfold_testing.{_MODULES[name]}"), name)
