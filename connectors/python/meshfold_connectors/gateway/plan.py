"""Validation of a gateway file, as far as that is possible without a node.

A `Plan` contains the routes, connectors and actors of one version of the file, together with its errors.
Creating a plan opens no connection and reads no secret.
"""

import contextlib
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import msgspec
from msgspec import structs

from meshfold_actors.effects import Effects
from meshfold_actors.files.loader import Loader, PackSource
from meshfold_actors.files.syntax import convert, located
from meshfold_actors.names import unknown
from meshfold_actors.network import Network
from meshfold_actors.packages.loading import only_packages
from meshfold_actors.spec import ActorSpec, ConnectionSpec, NetworkSpec
from meshfold_connectors.connector_classes import Kind, extra_of, find_class, load_class
from meshfold_connectors.gateway.connections import (
    API,
    example_connection,
    find_connection,
    for_class,
    require_no_connection_setting,
)
from meshfold_connectors.gateway.connector_factory import ConnectorFactory
from meshfold_connectors.gateway.document import GatewayDocument, SinkEntry, SourceEntry, read_document
from meshfold_connectors.gateway.guarded_effects import GuardedEffects
from meshfold_connectors.gateway.loops import LoopCheck
from meshfold_connectors.gateway.referenced_files import Bundle, ReferencedFiles
from meshfold_connectors.gateway.setpoint_follower import FollowedRoute
from meshfold_core.durations import event_ns, positive_ns
from meshfold_core.errors import EffectDenied, MeshfoldError, WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.kernel.kernel import hooks_of, set_hooks
from meshfold_core.model.clocks import ManualClock
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.position import consumer_start
from meshfold_core.model.route import Route, path_parts, require_same_schema
from meshfold_core.writes.binding import WriteBinding
from meshfold_mesh.base.fleet_results import require_choice_of_results
from meshfold_mesh.connectors.followed_schema import SchemalessRoute
from meshfold_mesh.connectors.options import SinkOptions, SourceOptions, election_of
from meshfold_mesh.connectors.side_routes import quality_route, refused_route
from meshfold_mesh.member.config.connections import Connection
from meshfold_mesh.member.consumer_names import default_name

if TYPE_CHECKING:
    from meshfold_connectors.api.server import HttpApi
from meshfold_mesh.rules.verbs import spell

__all__ = ("GatewayEnvironment", "Plan", "PlannedConnector")

_NOT_OPTIONS: Final = ("use", "connection", "config", "into", "of", "allow_loop", "setpoints_from")


@dataclass(frozen=True, slots=True)
class GatewayEnvironment:
    """The connections, permissions, actors and packs that the operator provides to a gateway file.

    :param effects: what actors may use, and the folders for the connectors of a file of the rules
    :param enforces: with False, connectors may use any folder and name any connection, as for
        `meshfold network check`
    :param node: what `{self}` stands for. It is empty if the file is only checked
    :param variables: what each `${NAME}` stands for
    :param replace_connector: for tests. It gets the kind, the name and the validated connector of each source
        and sink, and returns the connector to run in its place. The HTTP API is then not served
    :param packages: the installed packages whose templates and connectors a file of the rules may use
    :param has_mesh: with False, it is an error if the file needs other nodes
    :param earlier_write: the list `write` of 0.4, to convert the revision that it has saved
    :param converted: the names of the connections that come from that conversion
    """

    effects: Effects
    actors: Mapping[str, object] = field(default_factory=dict[str, object])
    packs: PackSource | None = None
    enforces: bool = True
    node: str = ""
    variables: Mapping[str, object] = field(default_factory=dict[str, object])
    replace_connector: Callable[[Kind, str, Any], Any] | None = None
    packages: Sequence[str] = ()
    has_mesh: bool = True
    connections: Mapping[str, Connection] = field(default_factory=dict[str, Connection])
    earlier_write: Sequence[str] = ()
    converted: Sequence[str] = ()


class PlannedConnector(NamedTuple):
    """A source or a sink, with the further arguments of `Node.source` or `Node.sink`."""

    kind: Kind
    connector: Any
    route: Route[Any]
    options: dict[str, Any]
    #: equal in two versions of a file only if the connector can keep running unchanged
    identity: object
    followed: FollowedRoute | None = None


class Plan:
    """One version of a file. It can be run only if it has no `errors`.

    :param with_sinks: with False, the plan is only for reading its sources. It has no sinks and no API, and
        its setpoints need no permission
    :param copies: for a saved version, the copy to read in place of each file that it names
    :param bundle: for a file that comes with the rules, the files that came with it
    :param document: replaces the content of `data`, for a revision that was converted
    :raises WiringError: if the content is not that of a network file, or a variable is not defined
    """

    def __init__(
        self,
        file: Path,
        data: bytes,
        environment: GatewayEnvironment,
        *,
        with_sinks: bool = True,
        copies: Mapping[Path, Path] | None = None,
        bundle: Bundle | None = None,
        document: GatewayDocument | None = None,
    ) -> None:
        self.file = file
        self.data = data
        self._environment = environment
        self._with_sinks = with_sinks
        connections = environment.connections if bundle else {}
        # The actors of the converted revision continue with what they had.
        converted = [
            own for name, own in connections.items() if name in environment.converted and not document
        ]
        self._effects = GuardedEffects.of(environment.effects, connections.values(), converted)
        self._is_of_rules = bundle is not None
        document = self.document = document or read_document(
            data, file, environment.node, environment.variables
        )
        #: A file that the machine's own user starts may use every installed package.
        self._allowed_packages: Callable[[], contextlib.AbstractContextManager[None]] = (
            contextlib.nullcontext if bundle is None else lambda: only_packages(environment.packages)
        )
        self.bundled = bundle and bundle.copies
        self.errors: list[MeshfoldError] = []
        #: `use` and `write` of each connection that it names
        self.needed_connections: dict[str, tuple[str, bool]] = {}
        #: the files that its connectors have read, and those that its actors have read so far
        self.connector_files = ReferencedFiles(copies or {}, bundle)
        self.actor_files = ReferencedFiles(copies or {}, bundle)
        self.routes: dict[str, Route[Any]] = {}
        self.connectors: dict[str, PlannedConnector] = {}
        self.api: HttpApi | None = None
        #: the names of the routes that the API serves without a token
        self.public: list[str] = []
        self._sources: list[SourceOptions] = []
        #: the connectors as the file declares them, before `replace_connector`
        self._declared: dict[str, object] = {}
        #: the connections from or to a route
        self.links: list[ConnectionSpec] = []
        self._arguments = ConnectorFactory(
            bundle.folder if bundle else file.absolute().parent,
            self._check_path if bundle and environment.enforces else None,
            self.connector_files,
        )
        for name, entry in document.routes.items():
            with self._at(f"routes.{name:.100}"):
                self._add_route(name, entry.route())
        #: the policy of the actors that have none
        self.retry: Retry | None = None
        with self._at("retry"):
            self.retry = None if document.retry is None else _retry_of(document.retry)
        self.since: str | None = None
        with self._at("since"):
            self.since = _since_of(document.since)
        with self._at("closed_after"):
            event_ns("0s" if document.closed_after is None else document.closed_after, "closed_after")
        if not environment.has_mesh:
            self._require_standalone()
        if self.errors:
            self.network = document.network
            return
        for kind, entries in (("source", document.sources), ("sink", document.sinks if with_sinks else {})):
            for name, own in entries.items():
                with self._at(f"{kind}s.{name:.100}"), self._allowed_packages():
                    self._add_connector(name, own)
        self._check_loops()
        if document.api is not None and with_sinks:
            with self._at("api"):
                self._add_api(document.api)
        self.network = self._without_routes(document.network)
        with Graph() as graph:
            self.declare(graph, self.errors)
        with self._at("actors"):
            self._check_fleets()
        with self._at("connections"):
            self._check_consumer()

    @contextlib.contextmanager
    def _at(self, where: str) -> Generator[None]:
        try:
            yield
        except MeshfoldError as error:
            self.errors.append(located(error, f"{self.file}: {where}"))

    def _require_standalone(self) -> None:
        document = self.document
        needs = [
            (f"routes.{name}", "a route that is not local")
            for name, route in self.routes.items()
            if not route.local
        ]
        for kind, entries in (("sources", document.sources), ("sinks", document.sinks)):
            needs += [(f"{kind}.{name}", "failover") for name, own in entries.items() if own.failover]
        needs += [
            (f"sources.{name}", "a setpoint") for name, own in document.sources.items() if own.setpoints
        ]
        needs += [] if document.api is None else [("api", "the HTTP API")]
        for where, what in needs:
            local = "set `local = true`, or " if where.startswith("routes.") else ""
            with self._at(f"{where:.100}"):
                raise WiringError(
                    f"{what} needs a mesh",
                    fix=f"{local}select a node of one with --node or --state-dir",
                    item="--node",
                )

    def _check_path(self, path: Path) -> None:
        try:
            self._effects.check("files", str(path))
        except EffectDenied as error:
            if "Effects(" not in error.fix:
                # Allowing more would not help.
                raise
            fix = "add it to `files` in the table [allow] of the settings, and restart the node"
            raise EffectDenied(error.what, fix=fix, **error.fields) from None

    def _make(
        self,
        kind: Kind,
        connector_class: Any,
        use: str,
        name: str | None,
        config: Mapping[str, Any],
        *,
        writes: bool,
    ) -> Any:
        """Return a connector with the connection `name`. A file of the machine's own user needs none."""
        if name is not None or self._is_of_rules:
            require_no_connection_setting(connector_class, use, config, name)
        if name is None:
            return self._arguments.make(connector_class, config)
        environment = self._environment
        needed_use, needs_write = self.needed_connections.get(name, (use, False))
        if needed_use != use:
            what = f"the connection {name:.100} is named for both {needed_use} and {use}"
            raise WiringError(what, fix="use a connection for each", item="connection")
        self.needed_connections[name] = use, writes or needs_write
        if environment.enforces or name in environment.connections:
            connection = find_connection(environment.connections, name, use, writes=writes)
        else:
            connection = example_connection(connector_class, name, use)
        return self._arguments.make(
            connector_class, config, for_class(connection, name, connector_class, kind)
        )

    def _add_route(self, name: str, route: Route[Any]) -> None:
        if "." in name or name in self.document.network.exposed:
            raise WiringError(
                "the name of a route must not contain '.' or be the name of an exposed port", item=name
            )
        if isinstance(route, SchemalessRoute):
            self._require_only_sinks(name)
        if any(known.address == route.address for known in self.routes.values()):
            raise WiringError(f"{route.text} is declared twice", item=name)
        if route.addr.site is not None:
            self._require_only_readers(name)
        self.routes[name] = route

    def _require_only_readers(self, name: str) -> None:
        if name in self.document.written:
            raise WiringError(
                "a route of another site can only be read",
                fix="publish on a route of this site, and add that to `sends` of the link",
                item=name,
            )

    def _require_only_sinks(self, name: str) -> None:
        document = self.document
        used = {end for link in document.network.connections for end in (link.source, link.sink)}
        if name in used or name in (source.into for source in document.sources.values()):
            raise WiringError(
                "the route has no `schema`, so only sinks can use it", fix="add its schema", item=name
            )

    def _route(self, name: str) -> Route[Any]:
        if name not in self.routes:
            raise unknown("route", name, self.routes)
        return self.routes[name]

    def _add_connector(self, name: str, entry: SourceEntry | SinkEntry) -> None:
        if name in self.connectors:
            raise WiringError("a source has this name already", item=name)
        kind: Kind = "source" if isinstance(entry, SourceEntry) else "sink"
        route = self._route(entry.into if isinstance(entry, SourceEntry) else entry.of)
        writes = isinstance(entry, SinkEntry) or (self._with_sinks and bool(entry.setpoints))
        connector = self._make(
            kind, find_class(kind, entry.use), entry.use, entry.connection, entry.config, writes=writes
        )
        digests = {path: self.connector_files.digests[path] for path in self._arguments.files}
        options = {
            option: given
            for option, given in structs.asdict(entry).items()
            if given is not None and option not in _NOT_OPTIONS
        }
        options |= {limit: None for limit in ("ahead_max", "behind_max") if options.get(limit) is False}
        if address := options.get("setpoints"):
            options["setpoints"] = WriteBinding.logical(
                *path_parts([address]), schema=route.schema, acknowledged=True
            )
            self._require_free(options["setpoints"], address)
        if "since" in options:
            options["since"] = _since_of(options["since"])
        if "retry" in options:
            options["retry"] = _retry_of(options["retry"])
        if kind == "source":
            checked = SourceOptions.of(name, connector, route, **options)
            checked.require_own_tags(self._sources)
            self._sources.append(checked)
        else:
            SinkOptions.of(name, connector, route, **options)
        self._declared[name] = connector
        if self._environment.replace_connector is not None:
            connector = self._environment.replace_connector(kind, name, connector)
        followed = self._followed(entry, options.get("setpoints")) if isinstance(entry, SourceEntry) else None
        identity = entry, route, digests, followed
        self.connectors[name] = PlannedConnector(kind, connector, route, options, identity, followed)

    def _followed(self, entry: SourceEntry, binding: WriteBinding[Any, Any] | None) -> FollowedRoute | None:
        if (given := entry.setpoints_from) is None:
            return None
        route = self._route(given.route)
        if binding is None or entry.failover or route.placeholders or isinstance(route, SchemalessRoute):
            raise WiringError(
                "setpoints_from needs `setpoints`, a source without failover, and a route with a schema and"
                " without placeholders",
                item="setpoints_from",
            )
        return FollowedRoute(route, positive_ns(given.max_age, "setpoints_from.max_age"), binding.request)

    def _check_loops(self) -> None:
        loops = LoopCheck(self.document, self.routes, self._declared)
        for name in self.document.sinks:
            with self._at(f"sinks.{name:.100}"):
                loops.require_no_loop(name)

    def _add_api(self, settings: dict[str, Any]) -> None:
        self.public = convert(settings.get("public", []), list[str], "public")
        public = [self._route(name).text for name in self.public]
        config = settings | {"public": public}
        name = convert(config.pop("connection"), str, "connection") if "connection" in config else None
        api = self._make("source", load_class("HttpApi"), API, name, config, writes=False)
        self.api = api if self._environment.replace_connector is None else None

    def _require_free(self, binding: WriteBinding[Any, Any], address: str) -> None:
        for name, route in self.routes.items():
            if route.address == binding.state.address and name in self.document.written:
                raise WiringError(
                    f"routes.{name} has the address of these setpoints, but its events are not written",
                    fix=f'change it, and add setpoints_from = {{ route = "{name}", max_age = "10s" }}',
                    item="setpoints",
                )
        for name, planned in self.connectors.items():
            other = planned.options.get("setpoints")
            if other is not None and other.request.address == binding.request.address:
                raise WiringError(
                    f"the source {name} takes the setpoints of {address} already",
                    fix="give each source an address of its own",
                    item="setpoints",
                )

    def _without_routes(self, network: NetworkSpec) -> NetworkSpec:
        """Remove the connections with routes, and expose their ports with the types of those routes."""
        actors = dict(network.actors)
        exposed = dict(network.exposed)
        inner: list[ConnectionSpec] = []
        for place, link in enumerate(network.connections):
            ends = [end for end in (link.source, link.sink) if end in self.routes]
            if not ends:
                inner.append(link)
                continue
            with self._at(f"connections[{place}]"):
                if link.flow is not None or link.durable or link in self.links:
                    raise WiringError(
                        "a connection to or from a route must be declared only once, and without options",
                        item=link.sink,
                    )
                if link.sink in self.routes and self.routes[link.sink].placeholders:
                    raise WiringError(
                        f"nothing can be published on {link.sink}: it has placeholders", item=link.sink
                    )
                self.links.append(link)
                port = link.sink if link.source in self.routes else link.source
                actor, _, own = exposed.get(port, port).partition(".")
                if actor in actors:
                    types = {own: self.routes[ends[0]].schema.descriptor()} | actors[actor].types
                    actors[actor] = structs.replace(actors[actor], types=types)
                    exposed[f"{ends[0]}-{place}" if ends[0] in exposed else ends[0]] = port
                    if link.sink in self.routes and own == "out":
                        self._require_aggregates(actors[actor], link.sink)
        for name in (name for name, actor in actors.items() if actor.on is not None):
            with self._at(f"actors.{name}"):
                raise WiringError(
                    "a gateway runs on one node", fix="leave out `on`, and use routes", item=name
                )
        return structs.replace(network, actors=actors, connections=tuple(inner), exposed=exposed)

    def _require_aggregates(self, actor: ActorSpec, route: str) -> None:
        """Reject a window with an aggregate that the schema of its route would discard."""
        aggregates: object = actor.config.get("aggregate") if actor.use == "window" else None
        schema = self.document.routes[route].schema
        if isinstance(aggregates, dict) and isinstance(schema, dict):
            fields = {name.removesuffix("?") for name in schema}
            for name in (name for name in cast("dict[str, object]", aggregates) if name not in fields):
                raise WiringError(
                    f"the schema of {route} has no field for the aggregate {name:.100}",
                    fix=f'add {name:.100} = "float?" to that schema, or another type',
                    item=route,
                )

    def _check_fleets(self) -> None:
        fleets = [route for route in self.routes.values() if route.placeholders]
        if fleets and self.network.actors and not self.errors:
            with Graph(clock=ManualClock()) as graph:
                # In the graph of a consumer, the actors are installed but do not start.
                set_hooks(graph, ConsumerHooks(Retry(0)))
                self.install(graph)
                require_choice_of_results(self.consumer_name, graph, fleets)

    def _check_consumer(self) -> None:
        if self.has_consumer and self.consumer_name in self.document.sinks:
            raise WiringError(
                f"the actors and a sink would both run as the consumer {self.consumer_name}",
                fix="rename the sink",
                item=self.consumer_name,
            )
        of_sources = {entry.into for entry in self.document.sources.values()}
        for link in self.links:
            if link.sink in of_sources and any(other.source == link.sink for other in self.links):
                raise WiringError(
                    f"a source and a connection both write {link.sink}, which actors read",
                    fix="give each of them a route, and connect both routes to the actors",
                    item=link.sink,
                )

    def install(self, graph: Graph) -> None:
        """Install the actors and their connections with routes. It is the function of the consumer."""
        if (hooks := hooks_of(graph)) is not None:
            hooks.accepts_state_loss = True
        net, pairs = self.declare(graph)
        for source, sink in pairs:
            graph.connect(source, sink)
        net.start()

    def declare(
        self, graph: Graph, errors: list[MeshfoldError] | None = None
    ) -> tuple[Network, list[tuple[Route[Any], Route[Any]]]]:
        """Return the actors, not started, and the two routes of each link.

        :param errors: collects the errors. With None, the first error is raised
        """
        environment = self._environment
        effects = self.actor_files.recording(self._effects)
        net = Network(graph, self.network.name, effects=effects)
        loader = Loader(
            lambda name: Network(Graph(), name, effects=effects),
            environment.actors,
            environment.packs,
            errors,
        )
        before = len(errors or ())
        with self._allowed_packages():
            loader.declare(net, self.network, f"{self.file}: ")
        pairs: list[tuple[Route[Any], Route[Any]]] = []
        for link in self.links if len(errors or ()) == before else ():
            try:
                pairs.append((self._end(net, link.source, "outputs"), self._end(net, link.sink, "inputs")))
                require_same_schema(*pairs[-1], "give the route the type of the port")
            except MeshfoldError as error:
                if errors is None:
                    raise
                errors.append(located(error, f"{self.file}: {link.source:.100} -> {link.sink:.100}"))
                # Further errors would probably have the same cause.
                break
        return net, pairs

    def _end(self, net: Network, end: str, side: str) -> Route[Any]:
        if end in self.routes:
            return self.routes[end]
        route = net.route(end)
        if all(
            route != net.route(f"{info.name}.{own}") for info in net.actors() for own in getattr(info, side)
        ):
            raise WiringError(f"{end} is not one of the {side}", fix="connect outputs to inputs", item=end)
        return route

    @property
    def contents(self) -> dict[Path, bytes]:
        """The files to save with it."""
        return self.connector_files.contents | self.actor_files.contents

    @property
    def written(self) -> dict[str, Route[Any]]:
        """The declared routes that this gateway publishes on, by name."""
        names = {entry.into for entry in self.document.sources.values()} | {link.sink for link in self.links}
        return {name: route for name, route in self.routes.items() if name in names}

    @property
    def has_consumer(self) -> bool:
        """Whether it has actors, or connections between routes."""
        return bool(self.network.actors or self.links)

    @property
    def consumer_name(self) -> str:
        """The name of their consumer: that of the network, if a consumer may have it."""
        return default_name(self.network.name)

    @property
    def outputs(self) -> set[Route[Any]]:
        """The routes that this consumer publishes on."""
        return {self.routes[link.sink] for link in self.links if link.sink in self.routes}

    def _beside_sources(self) -> list[Route[Any]]:
        routes = [planned.route for planned in self.connectors.values() if planned.kind == "source"]
        return [beside(route) for route in routes for beside in (quality_route, refused_route)]

    @property
    def inputs(self) -> list[Route[Any]]:
        """The routes of other nodes that the actors, the sinks and the public API read."""
        own = {route.address for route in (*self.written.values(), *self._beside_sources())}
        names = {link.source for link in self.links} | {sink.of for sink in self.document.sinks.values()}
        names.update(self.public)
        names.update(own.setpoints_from.route for own in self.document.sources.values() if own.setpoints_from)
        return [route for name, route in self.routes.items() if name in names and route.address not in own]

    @property
    def extras(self) -> list[str]:
        """The package extras that the file requires."""
        entries: list[SourceEntry | SinkEntry] = [
            *self.document.sources.values(),
            *self.document.sinks.values(),
        ]
        extras = {extra for entry in entries if (extra := extra_of(entry.use))}
        connections = self._environment.connections
        settings = [entry.config for entry in entries if entry.use == "kafka"]
        named = [connections[name].settings for name in self.needed_connections if name in connections]
        if any("schema_registry" in own for own in (*settings, *named)):
            extras.add("avro")
        if any(actor.use in ("http_request", "http_listen") for actor in self.network.actors.values()):
            extras.add("web")
        if self.document.api is not None:
            extras.add("ui")
        return sorted(extras)

    @property
    def failover(self) -> bool:
        """Whether its actors run on one gateway at a time.

        This is implied if one of their sources has failover,
        because otherwise every gateway would publish all results.
        """
        shared = {entry.into for entry in self.document.sources.values() if entry.failover}
        return self.document.failover or any(link.source in shared for link in self.links)

    @property
    def rules(self) -> dict[str, list[str]]:
        """What the role of the node needs, as in `rules.toml`."""
        connectors = self.connectors
        owned = [*self.written.values(), *self._beside_sources()]
        bindings = (planned.options.get("setpoints") for planned in connectors.values())
        read = [*self.inputs, *(planned.route for planned in connectors.values() if planned.kind == "sink")]
        followed = [planned.followed for planned in connectors.values() if planned.followed]
        read += [own.route for own in followed]
        if self.document.api is not None:
            read += [route for route in self.routes.values() if route not in owned]
        with_failover = [name for name, planned in connectors.items() if planned.options["failover"]]
        rules = {
            "publishes": [spell(route.addr.pattern) for route in owned],
            "reads": [spell(route.addr.pattern) for route in read],
            "serves": [spell(binding.request.addr.pattern) for binding in bindings if binding],
            "calls": [spell(own.request.addr.pattern) for own in followed],
            "leads": [election_of(name) for name in with_failover if connectors[name].kind == "source"],
            "runs": [name for name in with_failover if connectors[name].kind == "sink"]
            + ([self.consumer_name] if self.has_consumer and self.failover else []),
        }
        return {key: sorted(set(texts)) for key, texts in rules.items() if texts}


def _since_of(since: str | None) -> str | None:
    consumer_start(since)
    return since


def _retry_of(given: int | dict[str, Any]) -> Retry:
    try:
        return Retry(given) if isinstance(given, int) else msgspec.convert({"kind": "retry"} | given, Retry)
    except msgspec.ValidationError as error:
        raise WiringError(
            f"retry is not valid: {error}", fix="write retry = 5, or retry = { times = 5 }", item="retry"
        ) from None
