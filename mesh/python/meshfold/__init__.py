"""Dataflow between the machines that you are responsible for.

`import meshfold as mf` gives you the names that most programs need, and `mf.__version__`. Each name is imported when it is first
used, so a program with only a local graph never loads the network code.

The other public names are in `meshfold.core` (errors in `meshfold.core.errors`), `meshfold.mesh`, `meshfold.consensus` and `meshfold.security`.
"""

from __future__ import annotations

import os
import sys

# This module imports neither `pkgutil` nor `typing`. They would take most of the time before the command line handles Ctrl-C.

# In a clone, each package of Meshfold has a source folder of its own. `pkgutil.extend_path` would find the same folders.
_FOLDERS = [os.path.join(entry, __name__) for entry in sys.path]
__path__.extend(folder for folder in _FOLDERS if folder not in __path__ and os.path.isdir(folder))

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshfold.core import (
        Action,
        Event,
        FlowPolicy,
        Graph,
        History,
        MailboxDescriptor,
        ManualClock,
        MeshfoldError,
        Overflow,
        Pipeline,
        Rejected,
        Retry,
        Route,
        Schema,
        Stream,
        WriteBinding,
        count,
        field,
        key,
        max_,
        mean,
        min_,
        route,
        sum_,
        value,
    )
    from meshfold.core.actors import Actor, In, Network, Out, Tick, template
    from meshfold.core.actors.actor import actor
    from meshfold.mesh import Bridge, Consumer, Job, LocalMesh, Node, WorkQueue, call

    __version__: str

__all__ = (
    "Action",
    "Actor",
    "Bridge",
    "Consumer",
    "Event",
    "FlowPolicy",
    "Graph",
    "History",
    "In",
    "Job",
    "LocalMesh",
    "MailboxDescriptor",
    "ManualClock",
    "MeshfoldError",
    "Network",
    "Node",
    "Out",
    "Overflow",
    "Pipeline",
    "Rejected",
    "Retry",
    "Route",
    "Schema",
    "Stream",
    "Tick",
    "WorkQueue",
    "WriteBinding",
    "actor",
    "call",
    "count",
    "field",
    "key",
    "max_",
    "mean",
    "min_",
    "route",
    "sum_",
    "template",
    "value",
)

_OF_ACTORS = ("Actor", "In", "Network", "Out", "Tick", "actor", "template")
_OF_MESH = ("Bridge", "Job", "LocalMesh", "Node", "Consumer", "WorkQueue", "call")


def _load(name: str) -> object:
    from importlib import import_module

    if name == "__version__":
        return import_module("meshfold._native").VERSION
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    home = "meshfold.core"
    if name in _OF_ACTORS:
        home = "meshfold.core.actors"
    elif name in _OF_MESH:
        home = "meshfold.mesh"
    # Later uses find the name without this function.
    globals()[name] = getattr(import_module(home), name)
    return globals()[name]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, "__version__"})


if not TYPE_CHECKING:
    # Type checkers must not see this, or they would accept every misspelt name.
    __getattr__ = _load
