"""Instantiates the templates of network and WebAssembly packs, and checks them against the manifest."""

import functools
from typing import Any

import msgspec

from meshfold_actors.actor import Actor, Blueprint
from meshfold_actors.files.document import read_network
from meshfold_actors.files.syntax import syntax_of
from meshfold_actors.network import Network
from meshfold_actors.spec import NetworkTemplate
from meshfold_actors.templates import effects_of
from meshfold_core.errors import ConfigError, PackRejected
from meshfold_core.extras import install_hint
from meshfold_core.graph import Graph
from meshfold_ops.packs.manifest import PackTemplate
from meshfold_ops.packs.pack import Pack

__all__ = ("check_declaration", "create_template", "describe")


def create_template(pack: Pack, name: str) -> Blueprint | NetworkTemplate:
    """Create a template from a pack. Raises the same errors as `Packs.template`."""
    declared = pack.manifest.templates[name]
    data = pack.files[declared.file]
    if pack.manifest.kind == "network":
        return NetworkTemplate(
            read_network(data, syntax_of(declared.file), f"{pack.id}/{declared.file}"), name
        )
    return Blueprint(_actor_class(name, declared, data), name)


def _actor_class(name: str, declared: PackTemplate, data: bytes) -> type[Actor]:
    base = _from_wasm(name, declared, data)

    # A worker process cannot import the class by its name, so it recreates the class.
    def reduce(self: Actor) -> tuple[Any, ...]:
        state = dict(vars(self))
        config = state.pop("config", None)
        settings = None if config is None else msgspec.to_builtins(config)
        return functools.partial(_instance, settings), (name, declared, data), state

    return type(base.__name__, (base,), {"__reduce__": reduce, "__module__": base.__module__})


def _instance(settings: object, *source: Any) -> Actor:
    created: Any = _actor_class(*source)()
    created.config = None if settings is None else msgspec.convert(settings, created.Config)
    actor: Actor = created
    return actor


def _from_wasm(name: str, declared: PackTemplate, data: bytes) -> type[Actor]:
    try:
        from meshfold_ops.packs.wasm import wasm_actor
    except ImportError as error:
        raise ConfigError(f"{name} needs wasmtime", fix=install_hint("wasm"), item=name) from error
    return wasm_actor(name, declared, data)


def describe(pack: Pack, name: str, created: Blueprint | NetworkTemplate) -> PackTemplate:
    """Return the entry of the manifest with the ports and parameters that a template really has."""
    declared = pack.manifest.templates[name]
    if isinstance(created, NetworkTemplate):
        return _describe_network(declared, created)
    return declared


def _describe_network(declared: PackTemplate, created: NetworkTemplate) -> PackTemplate:
    with Graph() as graph:
        net = Network(graph, "pack")
        net.add("inner", created)
        actors = net.actors()
        inputs = {net.route(f"{info.name}.{own}") for info in actors for own in info.inputs}
        routes = {name: net.route(f"inner.{name}") for name in created.spec.exposed}
    used = {info.use for info in actors}
    firsts = {name: settings[0].partition(".") for name, settings in created.spec.parameters.items()}
    return msgspec.structs.replace(
        declared,
        inputs={name: r.schema.name for name, r in routes.items() if r in inputs},
        outputs={name: r.schema.name for name, r in routes.items() if r not in inputs},
        parameters={
            name: created.spec.actors[actor].config.get(own) for name, (actor, _, own) in firsts.items()
        },
        effects=tuple(effects_of(used)),
    )


def check_declaration(pack: Pack, name: str, created: Blueprint | NetworkTemplate) -> None:
    """Check that a template has the ports, parameters and effects that `inspect` shows.

    :raises PackRejected: if it has others
    """
    declared = pack.manifest.templates[name]
    actual = describe(pack, name, created)
    for part in ("inputs", "outputs", "parameters", "effects"):
        said = sorted(getattr(declared, part))
        real = sorted(getattr(actual, part))
        if said != real:
            raise PackRejected(
                f"{pack.id}/{name} has the {part} {real}, but its manifest declares {said}",
                fix="build the pack again",
                reason="code",
            )
