"""Loads and validates network files for the commands.

A network file contains no code. Custom actors come only from the modules that `--actors` lists.
"""

import importlib
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from meshfold_actors.actor import Actor, FunctionActor
from meshfold_actors.effects import Effects
from meshfold_actors.files.document import read_network
from meshfold_actors.files.loader import Loader
from meshfold_actors.files.placeholder import PLACEHOLDER
from meshfold_actors.files.syntax import read_file, syntax_of
from meshfold_actors.network import Network
from meshfold_actors.spec import Placement
from meshfold_actors.templates import effects_of
from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_core.graph import Graph
from meshfold_mesh.base.user_modules import import_user_module
from meshfold_ops.packs.store import Packs

__all__ = ("actors_of", "findings_of", "load", "reloading", "review")


def actors_of(modules: list[str] | None) -> dict[str, Any]:
    """Import files or modules, and return their actors by name.

    :raises ConfigError: if one cannot be imported, or has no actor
    """
    actors: dict[str, Any] = {}
    for given in modules or ():
        try:
            module = (
                _import_file(Path(given)) if given.endswith(".py") else import_user_module(given, "--actors")
            )
        except ConfigError:
            raise
        except Exception as error:
            raise ConfigError(f"cannot import {given}: {error!r}", item="--actors") from error
        own = {key: value for key, value in vars(module).items() if _is_actor(value)}
        if not own:
            raise ConfigError(f"{module!r} has no Actor class or @actor function", item="--actors")
        actors |= own
    return actors


def _import_file(file: Path) -> ModuleType:
    # Add the directory to `sys.path`, so that worker processes can import the module too.
    sys.path.insert(0, str(file.parent.absolute()))
    return importlib.import_module(file.stem)


def _is_actor(value: object) -> bool:
    return isinstance(value, FunctionActor) or (
        isinstance(value, type) and issubclass(value, Actor) and value is not Actor
    )


def load(file: Path, modules: list[str] | None, **options: Any) -> Network:
    """Load a network with the actors of some modules. Takes the options of `Network.load`."""
    return Network.load(file, actors=actors_of(modules), **options)


def reloading(
    file: Path, modules: list[str] | None, effects: Effects, packs: Packs
) -> Callable[[Graph, Placement | None], Network]:
    """Read a file now. Return a function that creates its network in a graph, any number of times."""
    spec = read_network(read_file(file), syntax_of(file), str(file))
    loader = Loader(lambda name: Network(Graph(), name, effects=effects), actors_of(modules), packs)

    def create(graph: Graph, placement: Placement | None) -> Network:
        net = Network(graph, spec.name, effects=effects, placement=placement)
        loader.declare(net, spec, f"{file}: ")
        return net

    return create


def review(file: Path, modules: list[str] | None, config: Path | None) -> dict[str, Any]:
    """Return all errors of a file. If it has none, also its warnings and the effects that it needs.

    :raises WiringError: if it is not a network file
    """
    spec = read_network(read_file(file), syntax_of(file), str(file))
    errors: list[MeshfoldError] = []
    with Graph() as graph:

        def empty(name: str) -> Network:
            return Network(graph, name)

        net = empty(spec.name)
        Loader(empty, actors_of(modules), Packs.open(config), errors).declare(net, spec, "")
        try:
            findings = findings_of(None if errors else net)
        except MeshfoldError as error:
            findings = findings_of(None)
            errors = [error]
    return {"network": spec.name, "actors": len(spec.actors), "errors": list(map(str, errors)), **findings}


def findings_of(net: Network | None) -> dict[str, list[str]]:
    """Return the `warnings` of a network, and the `effects` of its templates.
    Raises the same errors as `Network.actors`.
    """
    uses = {} if net is None else {info.name: info.use for info in net.actors()}
    placeholders = [f"{name} is a placeholder" for name, use in uses.items() if use == PLACEHOLDER]
    return {
        "warnings": [*(() if net is None else net.check()), *placeholders],
        "effects": effects_of(uses.values()),
    }
