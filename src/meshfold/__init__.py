"""Meshfold: a distributed dataflow runtime over NATS.

`import meshfold as mf` provides the names that most programs need, and `mf.__version__`. Each name is
imported on first use, so a program that uses only a local graph never loads the networking code.

The rest of the public API is in `meshfold.core` (errors in `meshfold.core.errors`), `meshfold.mesh`,
`meshfold.actors`, `meshfold.connectors`, `meshfold.testing`, `meshfold.consensus` and `meshfold.security`.
"""

# Importing `typing` would take most of the time before the command line handles Ctrl-C.
TYPE_CHECKING: bool = False  # without the annotation, Jedi ignores the imports below
if TYPE_CHECKING:
    from meshfold_core.errors import MeshfoldError, Rejected
    from meshfold_core.graph import Graph
    from meshfold_core.history.history import History
    from meshfold_core.model.event import Event
    from meshfold_core.model.failure_policy import Retry
    from meshfold_core.model.route import Route, route
    from meshfold_core.operators.expressions import count, device, field, key, max_, mean, min_, sum_, value
    from meshfold_core.operators.pipeline import Pipeline
    from meshfold_core.schema import Schema
    from meshfold_mesh.node import Node
    from meshfold_mesh.rpc.call_route import call

    __version__: str

__all__ = (
    "Event",
    "Graph",
    "History",
    "MeshfoldError",
    "Node",
    "Pipeline",
    "Rejected",
    "Retry",
    "Route",
    "Schema",
    "call",
    "count",
    "device",
    "field",
    "key",
    "max_",
    "mean",
    "min_",
    "route",
    "sum_",
    "value",
)

_OF_MESH = ("Node", "call")
#: The modules in which a name that is not here is looked up for the error message.
_MODULES = ("meshfold.actors", "meshfold.mesh", "meshfold.core", "meshfold.core.errors")
_GUESSES = {
    **dict.fromkeys(("connect", "Client", "Application", "App", "Mesh"), 'use `Node.open("name")`'),
    **dict.fromkeys(("topic", "Topic"), 'use `route("site/line/name", float)`'),
    **dict.fromkeys(("col", "column"), 'use `field("name")`'),
    **{name: f"use `{name}_()`" for name in ("sum", "min", "max")},
    **dict.fromkeys(("from_pandas", "from_dataframe"), "use `Node.publish_many`"),
    "avg": "use `mean()`",
}


def _load(name: str) -> object:
    from importlib import import_module

    from meshfold_core.imports import without_collections

    if name == "__version__":
        return import_module("meshfold_native").VERSION
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}{_advice(name)}")
    with without_collections():
        # Cache the name, so that later lookups bypass this function.
        globals()[name] = getattr(
            import_module("meshfold.mesh" if name in _OF_MESH else "meshfold.core"), name
        )
    return globals()[name]


def _advice(name: str) -> str:
    from importlib import import_module
    from importlib.util import find_spec

    if name in _GUESSES:
        return f": {_GUESSES[name]}"
    # `from meshfold import core` asks for the attribute first, and must not import the other modules.
    if name.startswith("_") or not name.isidentifier() or find_spec(f"{__name__}.{name}"):
        return ""
    homes = (home for home in _MODULES if name in import_module(home).__all__)
    return next((f": use `from {home} import {name}`" for home in homes), "")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, "__version__"})


if not TYPE_CHECKING:
    # Type checkers must not see this, or they would accept every misspelt name.
    __getattr__ = _load
