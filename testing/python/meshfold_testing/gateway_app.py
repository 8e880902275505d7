"""A gateway file as an app, with simulated sources and sinks."""

import asyncio
import copy
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from meshfold_actors.effects import Effects
from meshfold_actors.names import unknown
from meshfold_connectors.connector_classes import Kind
from meshfold_connectors.gateway.assigned import AssignedGateway
from meshfold_connectors.gateway.lifecycle import GatewayLifecycle
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.runner import Gateway
from meshfold_core.errors import WiringError
from meshfold_core.ports.connectors import Sink, Source
from meshfold_mesh.member.config.connections import parse_connections
from meshfold_mesh.node import Node
from meshfold_testing.connectors import SimulatedSink, SimulatedSource

__all__ = ("GatewayApp",)


class GatewayApp:
    """An app that runs a gateway file without its external systems.

    The settings of each source and sink are validated, but the connector is never opened: a
    `SimulatedSource` or a `SimulatedSink` takes its place. The table `api` is validated, but not served.
    Nodes that run the same `GatewayApp` share its sources and sinks.

    Pass it to `SimulatedMesh.start`. On a real node, call it like any other app, as `await app(node, stop)`.
    It then sets `stop` itself if a change of the file requires a new node.

    :param file: the gateway file, which is reloaded when it changes. With None, the node runs the file that
        the rules assign to its role, as with `meshfold node run --app gateway`
    :param variables: the values of the variables in `file`
    :param sources: connectors of your own to run instead, by their names in the file. Each is a function,
        such as a class, that returns a new `Source`
    :param sinks: the same for sinks
    :param actors: your own actor classes, by the names that the file has in `use`
    :param connections: the tables `[connections.NAME]` of the machine
    :param allow: its allow list. By default, the actors may have no side effects. Without either of these two
        arguments, the sources and sinks may name any connection and any folder
    :param packages: the installed packages whose templates and connectors a file of the rules may use, like
        `packages` in the table `[allow]`
    :raises ConfigError: if a connection has no `use`
    """

    def __init__(
        self,
        file: str | os.PathLike[str] | None = None,
        *,
        variables: Mapping[str, object] | None = None,
        sources: Mapping[str, Callable[[], Source]] | None = None,
        sinks: Mapping[str, Callable[[], Sink]] | None = None,
        actors: Mapping[str, object] | None = None,
        connections: Mapping[str, Mapping[str, object]] | None = None,
        allow: Effects | None = None,
        packages: Sequence[str] = (),
    ) -> None:
        #: the gateway file
        self.file = None if file is None else Path(file)
        self._own: dict[Kind, Mapping[str, Callable[[], object]]] = {
            "source": sources or {},
            "sink": sinks or {},
        }
        self._sources: dict[str, SimulatedSource] = {}
        self._sinks: dict[str, SimulatedSink] = {}
        self._environment = GatewayEnvironment(
            allow or Effects(),
            actors or {},
            enforces=allow is not None or connections is not None,
            variables=variables or {},
            replace_connector=self._replace,
            packages=packages,
            connections=parse_connections(connections or {}, Path.cwd(), "connections"),
        )

    def source(self, name: str) -> SimulatedSource:
        """Return the simulated system behind a source. It stays the same across restarts and reloads.

        :raises WiringError: if no gateway has loaded a source with this name, or `sources` replaces it
        """
        return self._find("source", name, self._sources)

    def sink(self, name: str) -> SimulatedSink:
        """Return the simulated system behind a sink. It stays the same across restarts and reloads.

        :raises WiringError: if no gateway has loaded a sink with this name, or `sinks` replaces it
        """
        return self._find("sink", name, self._sinks)

    def _find[T](self, kind: Kind, name: str, systems: dict[str, T]) -> T:
        if name in systems:
            return systems[name]
        if name in self._own[kind]:
            raise WiringError(f"the {kind} {name} is replaced by a connector of your own", item=name)
        if not self._sources and not self._sinks:
            raise WiringError(f"no gateway has loaded a {kind} {name}", fix="start the app first", item=name)
        raise unknown(kind, name, systems)

    async def __call__(self, node: Node, stop: asyncio.Event) -> None:
        """Run the gateway on a node until `stop` is set."""
        await self.load().run(node, stop)

    def load(self) -> GatewayLifecycle:
        """Load the file for one process. The simulation calls this at each start.

        Its `run` raises `WiringError` if `sources` or `sinks` has a name that is not in `file`.
        """
        if self.file is None:
            return AssignedGateway(self._environment, Path.cwd())
        gateway = Gateway(self.file, self._environment)

        def check_names(plan: Plan) -> None:
            # A later version may remove a connector.
            gateway.on_start = lambda plan: None
            declared: dict[Kind, Mapping[str, object]] = {
                "source": plan.document.sources,
                "sink": plan.document.sinks,
            }
            for kind, names in declared.items():
                for name in self._own[kind]:
                    if name not in names:
                        raise unknown(kind, name, names)

        gateway.on_start = check_names
        return gateway

    def with_file(self, file: Path) -> GatewayApp:
        """Return an app for another file, with the same options and simulated systems."""
        app = copy.copy(self)
        app.file = file
        return app

    def _replace(self, kind: Kind, name: str, connector: Any) -> object:
        if name in self._own[kind]:
            return self._own[kind][name]()
        if kind == "sink":
            return self._sinks.setdefault(name, SimulatedSink()).connector(
                applies_corrections=bool(getattr(connector, "corrections", False))
            )
        return self._sources.setdefault(name, SimulatedSource()).connector(
            replays=connector.replays, kinds=getattr(connector, "kinds", ())
        )
